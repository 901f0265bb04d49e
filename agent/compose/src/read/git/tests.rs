use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _, process::Command};

use tempfile::TempDir;

use super::{history::Ancestry, *};
use crate::read::paths::checksum;

/// A project below the top of its repository. Most of its clean files differ from the stored ones.
const CHECKOUT: &str = r#"
    commit() { git add -A && git -c user.name=op -c user.email=op@example.com commit -qm edit; }
    git init -q .; mkdir -p shop/theme; cd shop
    (cd theme; git init -q .; echo one >page; echo key >.gitignore; commit; echo secret >key)
    git config filter.large.clean 'tr a-z A-Z'; git config filter.large.smudge 'tr A-Z a-z'
    printf 'crlf text eol=crlf\nmedia filter=large\n' >.gitattributes; echo '*.log' >.gitignore
    printf 'one\r\n' >crlf; echo one | tee media assumed skipped plain; ln -s plain link
    commit
    git update-index --assume-unchanged assumed; git update-index --skip-worktree skipped
"#;
const FILES: [&str; 7] = ["assumed", "crlf", "link", "media", "plain", "skipped", "theme/page"];

#[test]
#[ignore = "needs Git: run `make test`"]
fn converted_and_touched_files_are_clean() {
    let checkout = checkout("touch -d 2001-01-01 crlf media assumed theme/page; chmod +x plain");
    let index = checkout.path().join(".git/index");
    let index_before = checksum(&index).unwrap();
    let git = open(&checkout);

    let clean = git.clean_files(Path::new(".")).unwrap();

    for file in FILES.map(dotted) {
        assert!(clean.contains(&file), "{file:?}");
    }
    assert_eq!(checksum(&index).unwrap(), index_before);
}

#[test]
#[ignore = "needs Git: run `make test`"]
fn no_flag_hides_an_edit() {
    let checkout = checkout(
        "echo two | tee assumed crlf media skipped theme/page; rm plain; ln -sf crlf link",
    );

    let clean = open(&checkout).clean_files(Path::new(".")).unwrap();

    let expected = [".gitattributes", ".gitignore", "theme/.gitignore"];
    assert_eq!(clean, Paths::from_iter(expected.map(dotted)));
}

#[test]
#[ignore = "needs Git: run `make test`"]
fn submodule_has_its_own_ignore_rules() {
    let checkout = checkout(r#"touch theme/a.log "$(printf 'caf\351.log')"; ln -s theme current"#);
    let git = open(&checkout);

    let latin1 = dotted(OsStr::from_bytes(b"caf\xe9.log"));
    assert_eq!(git.ignored().unwrap(), Paths::from_iter([latin1, dotted("theme/key")]));

    let ignored = Paths::from_iter(["./a.log", "./current/page", "./theme/old/key"]);
    let mut paths = ignored.clone();
    paths.extend(["./key", "./theme/a.log"]);
    assert_eq!(git.ignored_among(&paths).unwrap(), ignored);
    assert!(git.ignored_among(&Paths::from_iter(["./key"])).unwrap().is_empty());
}

#[test]
#[ignore = "needs Git: run `make test`"]
fn any_difference_from_the_commit_is_an_edit() {
    for (edits, expected) in [
        (
            "touch -d 2001-01-01 crlf; echo new | tee untracked >../outside; git add ../outside",
            false,
        ),
        ("echo two >assumed", true),
        ("rm plain", true),
        ("echo two >plain; git add plain", true),
        ("cd theme; echo two >page; commit", true),
    ] {
        assert_eq!(open(&checkout(edits)).is_edited().unwrap(), expected, "{edits}");
    }
}

#[test]
#[ignore = "needs Git: run `make test`"]
fn head_descends_only_from_its_own_history() {
    let checkout = checkout(
        "git rev-parse HEAD >../first; echo two >plain; commit
        git clone -q --depth 1 file://$PWD/.. ../shallow; git init -q ../empty",
    );
    let first = std::fs::read_to_string(checkout.path().join("first")).unwrap();
    let open_at = |name| Git::open(&checkout.path().join(name)).unwrap().unwrap();
    let git = open(&checkout);

    for commit in [first.trim(), &git.head().unwrap().unwrap()] {
        assert_eq!(git.ancestry(commit).unwrap(), Ancestry::Descends);
    }
    assert_eq!(git.ancestry(&"a".repeat(40)).unwrap(), Ancestry::Diverges);
    assert_eq!(open_at("shallow").ancestry(first.trim()).unwrap(), Ancestry::Unknown);
    assert_eq!(open_at("empty").head().unwrap(), None);
}

#[test]
#[ignore = "needs Git: run `make test`"]
fn failing_git_is_an_error() {
    let checkout = checkout("echo damaged >../.git/index");

    let error = Git::open(&checkout.path().join("shop")).err().unwrap().to_string();

    assert!(error.contains("make `git status` work there"), "{error}");
}

fn checkout(edits: &str) -> TempDir {
    let checkout = tempfile::tempdir().unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-ec", &format!("{CHECKOUT}{edits}")]).current_dir(checkout.path());

    let output = shell.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    checkout
}

fn open(checkout: &TempDir) -> Git {
    Git::open(&checkout.path().join("shop")).unwrap().unwrap()
}

//! Keeps placeholders out of Git. If one were committed, Git would later restore it by deleting the
//! data in its place. A rule such as `data/` does not prevent that, because it matches no link.

use std::{
    os::unix::{fs::MetadataExt as _, process::CommandExt as _},
    path::Path,
    process::Command,
};

use anyhow::Context as _;
use nix::unistd::geteuid;

use crate::{
    operations::{
        Account, Operation,
        step::{Host, Step},
    },
    paths::normalise,
    protocol::files::ExcludeFromGit,
};

/// Adds the rule `$1`, unless it is present. Only a submodule or a linked work tree needs Git.
const ADD_RULE: &str = r#"file=.git/info/exclude
[ -d .git ] || file=$(git --git-dir .git rev-parse --git-path info/exclude) || exit
grep -qsxF -e "$1" "$file" || { mkdir -p "${file%/*}" && printf '\n%s\n' "$1" >>"$file"; }"#;

impl Operation for ExcludeFromGit {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        for path in &self.paths {
            exclude(step.host, &normalise(&Path::new(&self.directory).join(path)))
                .with_context(|| format!("cannot add {} to .git/info/exclude", path.display()))?;
        }
        Ok(())
    }

    fn account(&self) -> Account<'_> {
        Account::WriterOf(&self.directory)
    }
}

fn exclude(host: &Host, path: &Path) -> anyhow::Result<()> {
    let Some(top) = path.ancestors().skip(1).find(|top| top.join(".git").exists()) else {
        return Ok(());
    };

    let mut rule = String::from("/");
    for letter in path.strip_prefix(top)?.to_string_lossy().chars() {
        if r"\*?[ ".contains(letter) {
            rule.push('\\');
        }
        rule.push(letter);
    }

    // Let the owner write the file, because root would follow a link that the owner has put there.
    let mut shell = Command::new("sh");
    if geteuid().is_root() {
        let repository = top.join(".git").symlink_metadata()?;
        shell.uid(repository.uid()).gid(repository.gid());
    }
    host.run(shell.current_dir(top).args(["-c", ADD_RULE, "sh", &rule])).map(drop)
}

#[cfg(test)]
mod tests {
    use std::{fs, io};

    use super::*;
    use crate::{operations::files::perform, paths::Paths};

    #[test]
    #[ignore = "needs Git: run `make test`"]
    fn excluded_link_cannot_be_committed() {
        let checkout = tempfile::tempdir().unwrap();
        let sh = |script: &str| {
            let mut shell = Command::new("sh");
            let output = shell.args(["-ec", script]).current_dir(checkout.path()).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        sh(r#"git init -q; mkdir shop; cd shop
            git init -q --separate-git-dir ../.git/theme theme
            for link in data 'db [1]' theme/rows other; do ln -s /none "$link"; done"#);

        let request = ExcludeFromGit {
            directory: checkout.path().join("shop").display().to_string(),
            paths: Paths::from_iter(["./data", "./db [1]", "./theme/rows"]),
        };
        perform(request.clone(), io::empty()).unwrap();
        perform(request, io::empty()).unwrap();

        assert_eq!(sh("git ls-files -o --exclude-standard"), "shop/other\nshop/theme/\n");
        assert_eq!(sh("git -C shop/theme ls-files -o --exclude-standard"), "");
        let rules = fs::read_to_string(checkout.path().join(".git/info/exclude")).unwrap();
        assert_eq!(rules.matches("/shop/data").count(), 1);
    }
}

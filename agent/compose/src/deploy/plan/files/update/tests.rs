use super::*;
use crate::fixture::from_words;
use crate::read::paths::dotted;

const ADMIN: Owner = Owner { uid: 1000, gid: 1000 };
const SERVICE: Owner = Owner { uid: 999, gid: 999 };

#[test]
fn only_deployed_versions_are_replaced() {
    let update = Comparison {
        wanted: from_words(".env=2 added=2 compose.yaml=2 conf/ conf/a=2 same=1 site=2 other=2"),
        remote: from_words(".env=edited compose.yaml=1 conf->/etc same=1 site=1 other=1"),
        compose_files: paths("compose.yaml"),
        ..deployed(".env=1 site=1")
    }
    .plan();

    assert_eq!(Paths::from_iter(update.copied.keys()), paths("added compose.yaml site"));
    assert_eq!(update.kept, paths(".env conf other"));
    assert_eq!(update.backed_up, paths("compose.yaml"));
}

#[test]
fn second_update_changes_nothing() {
    let update = deployed("./ a=1 conf/ 600:conf/key=1 link->a").plan();

    assert!(!update.changes_files() && update.kept.is_empty());
}

#[test]
fn deleted_file_is_set_aside_only_if_that_is_certain() {
    let mut comparison =
        deployed("conf/ conf/a=1 edited=1 ignored=1 older=1 data/ data/a=1 gone=1");
    comparison.deleted = comparison.wanted.keys().collect();
    comparison.wanted.clear();
    comparison.remote.extend(from_words("edited=2"));
    comparison.remote.remove(&dotted("gone"));
    comparison.ignored = paths("ignored");
    comparison.data = paths("data");
    // Release 0.7.0 recorded no sender.
    comparison.record.sent.get_mut("h1").unwrap().retain(|path| !path.ends_with("older"));

    let update = comparison.plan();
    assert_eq!(update.removed, paths("conf/a"));
    assert_eq!(update.pruned, paths("conf"));
    assert_eq!(update.left, paths("edited ignored older"));
    assert!(!update.record.versions.contains_key(&dotted("gone")));

    comparison.sender = "another checkout".into();
    assert!(!comparison.plan().changes_files());
}

#[test]
fn file_and_directory_can_trade_places() {
    let update = Comparison {
        wanted: from_words("a/ a/new=1 b=1"),
        deleted: paths("b/old"),
        ..deployed("a=1 b/ b/old=1")
    }
    .plan();

    assert_eq!(update.removed, paths("a b"));
    assert_eq!(Paths::from_iter(update.copied.keys()), paths("a a/new b"));
}

#[test]
fn replaced_file_is_preserved_if_a_service_can_write_it() {
    let wanted = from_words("a=2 b=2");

    let update = Comparison { wanted, writable: paths("a"), ..deployed("a=1 b=1") }.plan();

    assert_eq!(update.preserved, paths("a"));
}

#[test]
fn modes_change_in_place_unless_the_host_has_changed_them() {
    let update = Comparison {
        wanted: from_words("700:./ 700:conf/ 640:conf/a=1 640:conf/b=1"),
        remote: from_words("./ conf/ conf/a=1 600:conf/b=1"),
        mounted: paths("conf"),
        ..deployed("./ conf/ conf/a=1 conf/b=1")
    }
    .plan();

    assert_eq!(Paths::from_iter(update.adjusted.keys()), paths(". conf conf/a"));
    assert_eq!(update.kept, paths("conf/b"));
    assert!(update.copied.is_empty());
}

#[test]
fn mode_that_the_host_has_set_is_no_edit_and_stays() {
    let mut comparison = Comparison { mounted: paths("key"), ..deployed("key=1") };
    comparison.remote = from_words("600:key=1");
    assert!(comparison.plan().kept.is_empty());

    comparison.wanted = from_words("key=2");
    let update = comparison.plan();

    assert!(update.changes(&dotted("key")));
    assert_eq!(update.own_attributes[&dotted("key")].mode, 0o600);
    let later = Comparison { remote: from_words("600:key=2"), record: update.record, ..comparison };
    assert!(!later.plan().changes_files());
}

#[test]
fn edited_file_conflicts_if_it_changes_only_here() {
    let edited = from_words("both=own here=own neither=own there=own");
    let first = Comparison { remote: edited, ..deployed("both=1 here=1 neither=1 there=1") }.plan();
    assert!(first.conflicts.is_empty());

    let second = Comparison {
        wanted: from_words("both=2 here=2 neither=1 there=1"),
        remote: from_words("both=own2 here=own neither=own there=own2"),
        record: first.record,
        ..Comparison::default()
    };

    assert_eq!(second.plan().conflicts, paths("here"));
}

#[test]
fn unrecorded_edit_conflicts_if_it_precedes_the_last_deployment() {
    let mut remote = from_words("new=own old=own");
    remote.get_mut(&dotted("new")).unwrap().modified = 200;
    let wanted = from_words("new=2 old=2");

    let comparison = Comparison { wanted, remote, last_deployment: 100, ..deployed("new=1 old=1") };

    assert_eq!(comparison.plan().conflicts, paths("old"));
}

#[test]
fn existing_directory_does_not_become_more_open() {
    let mode_after = |remote| {
        let update = Comparison {
            wanted: from_words("755:./ compose.yaml=1"),
            remote: from_words(remote),
            compose_files: paths("compose.yaml"),
            ..Comparison::default()
        }
        .plan();
        update.adjusted.get(Path::new(".")).map(|entry| entry.mode)
    };

    assert_eq!(mode_after("700:./"), Some(0o755));
    assert_eq!(mode_after("700:./ compose.yaml=1"), None);
    assert_eq!(mode_after("775:./ compose.yaml=1"), Some(0o755));
}

#[test]
fn mounted_file_gets_its_owner_unless_the_host_has_set_one() {
    let mut comparison = Comparison { login: ADMIN, mounted: paths("key"), ..deployed("key=1") };
    let key = dotted("key");
    comparison.wanted.get_mut(&key).unwrap().owner = SERVICE;
    // Release 0.7.0 gave every file to the SSH user.
    comparison.record.owners.clear();

    comparison.remote.get_mut(&key).unwrap().owner = ADMIN;
    assert_eq!(comparison.plan().adjusted[&key].owner, SERVICE);

    comparison.remote.get_mut(&key).unwrap().owner = Owner { uid: 33, gid: 33 };
    assert!(!comparison.plan().changes_files());
}

#[test]
fn link_out_of_the_project_is_replaced_unless_the_host_has_its_target() {
    let mut comparison = Comparison { wanted: from_words(".env=1"), ..deployed(".env->../env") };
    assert_eq!(comparison.plan().kept, paths(".env"));

    comparison.remote.get_mut(&dotted(".env")).unwrap().is_dangling = true;
    assert!(comparison.plan().changes(&dotted(".env")));
}

#[test]
fn file_that_arrived_as_data_is_replaced_unless_it_was_written() {
    let mut comparison =
        Comparison { wanted: from_words("a=2 b=2"), remote: from_words("a=1 b=3"), ..deployed("") };
    for (path, entry) in from_words("a=1 b=1") {
        comparison.record.seeded.insert(path, entry.version());
    }

    let update = comparison.plan();

    assert!(update.changes(&dotted("a")));
    assert_eq!(update.kept, paths("b"));
}

#[test]
fn surplus_is_named_and_forgotten_but_stays_unedited() {
    let mut comparison = deployed("dump=1 gone=1 site=1");
    comparison.wanted = from_words("site=1");
    comparison.surplus = paths("dump gone");
    comparison.remote.remove(&dotted("gone"));

    let update = comparison.plan();
    assert_eq!(update.surplus, paths("dump"));
    assert!(!update.changes_files());
    assert_eq!(Paths::from_iter(update.record.versions.keys()), paths("site"));

    let wanted = from_words("dump=2");
    let later = Comparison { wanted, record: update.record, surplus: paths(""), ..comparison };
    assert!(later.plan().copied.contains_key(&dotted("dump")));
}

#[test]
fn each_new_untracked_file_or_its_directory_is_named() {
    let many: Vec<_> = (0..9).map(|number| format!("old/{number}=1")).collect();
    let new = "./ .env=2 key=1 src/ src/main=1 src/notes=1 tls/ tls/pem=1 old/";
    let wanted = from_words(&format!("{new} {}", many.join(" ")));
    let comparison = Comparison { wanted, ..deployed(".env=1 old/") };

    let named = comparison.plan().new_untracked(&comparison.record, Some(&paths("src/main")));

    assert_eq!(named, paths("key old src/notes tls"));
}

/// Returns the comparison with a host that has got these files from this directory.
fn deployed(files: &str) -> Comparison {
    let first =
        Comparison { wanted: from_words(files), sender: "h1".into(), ..Comparison::default() };
    Comparison { remote: from_words(files), record: first.plan().record, ..first }
}

fn paths(words: &str) -> Paths {
    words.split_whitespace().map(dotted).collect()
}

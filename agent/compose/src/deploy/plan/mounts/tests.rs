use super::*;

const STARTED: i64 = 100;
const EARLIER: i64 = 50;
const LATER: i64 = 150;

#[test]
fn unchanged_container_stays() {
    let replica = web(file("1"));

    assert!(!replica.must_reload(&MountsRecord::default()));
    assert_eq!(replica.waiting(&MountsRecord::default()), None);
}

#[test]
fn file_that_changed_after_the_start_restarts_its_service() {
    let edited = MountedFile { changed: LATER, ..file("2") };
    let replaced = MountedFile { will_be_replaced: true, ..file("1") };

    for file in [edited, replaced] {
        assert!(web(file).must_reload(&MountsRecord::default()));
    }
}

#[test]
fn touched_file_restarts_nothing() {
    let record = record_of(&web(file("1")), &MountsRecord::default());

    let touched = web(MountedFile { created: LATER, changed: LATER, ..file("1") });

    assert!(!touched.must_reload(&record));
}

#[test]
fn restart_is_still_due_after_an_interruption() {
    let before = record_of(&web(file("1")), &MountsRecord::default());
    let replaced = web(MountedFile { created: LATER, changed: LATER, ..file("2") });

    let after_failure = record_of(&replaced, &before);

    assert!(replaced.must_reload(&after_failure));
    assert!(!Replica { started: LATER + 1, ..replaced }.must_reload(&after_failure));
}

#[test]
fn own_write_restarts_nothing() {
    let written = |writer| web(MountedFile { writer, changed: LATER, ..file("2") });
    let none = MountsRecord::default();

    let elsewhere = written(Writer::Service);
    assert!(!elsewhere.must_reload(&none) && elsewhere.waiting(&none).is_none());

    // The operator may have edited this host's file in place, so the plan mentions it once.
    let here = written(Writer::Either);
    assert!(!here.must_reload(&none));
    assert!(here.waiting(&none).is_some());
    assert_eq!(here.waiting(&record_of(&here, &none)), None);
}

#[test]
fn operators_change_to_a_writable_file_restarts_its_service() {
    let replaced =
        MountedFile { writer: Writer::Either, created: LATER, changed: LATER, ..file("2") };
    let declared = MountedFile { writer: Writer::Declared, changed: LATER, ..file("2") };

    for file in [replaced, declared] {
        assert!(web(file).must_reload(&MountsRecord::default()));
    }
}

#[test]
fn directory_or_service_with_data_waits_for_the_operator() {
    let with_data =
        Replica { may_restart: false, ..web(MountedFile { will_be_replaced: true, ..file("1") }) };
    let with_directory =
        Replica { changed_directories: Paths::from_iter(["./conf.d"]), ..web(file("1")) };

    for replica in [with_data, with_directory] {
        assert!(!replica.must_reload(&MountsRecord::default()));
        assert!(replica.waiting(&MountsRecord::default()).is_some());
    }
}

/// Returns a file that is older than its container.
fn file(checksum: &str) -> MountedFile {
    MountedFile {
        path: "./site.conf".into(),
        checksum: checksum.into(),
        created: EARLIER,
        changed: EARLIER,
        ..MountedFile::default()
    }
}

fn web(file: MountedFile) -> Replica {
    Replica {
        name: "shop-web-1".into(),
        service: "web".into(),
        started: STARTED,
        may_restart: true,
        files: vec![file],
        ..Replica::default()
    }
}

fn record_of(replica: &Replica, earlier: &MountsRecord) -> MountsRecord {
    earlier.updated(std::slice::from_ref(replica), |_| false)
}

//! Work in another namespace leaves the thread where it was.

use std::{panic::catch_unwind, thread};

use nix::sched::{CloneFlags, unshare};
use weft_vxlan::{Namespace, NamespaceError};

#[test]
fn a_thread_is_back_in_its_namespace_after_work_in_another_however_that_ends() {
    let visit = || {
        let [home, one, other] = [Namespace::current().unwrap(), fresh(), fresh()];
        let is_in = |namespace| Namespace::current().unwrap().is(namespace);
        let nested = one.run(|| {
            assert!(other.run(Namespace::current)?.is(&other));
            Namespace::current()
        });
        assert!(nested.unwrap().is(&one) && is_in(&home));
        assert!(one.run(|| Namespace::open("/nowhere")).is_err() && is_in(&home));
        let panicked = catch_unwind(|| one.run::<(), NamespaceError>(|| panic!("on purpose")));
        assert!(panicked.is_err() && is_in(&home));
    };
    // The first thread of a process would not go there itself.
    thread::spawn(visit).join().unwrap();
}

fn fresh() -> Namespace {
    let make = || unshare(CloneFlags::CLONE_NEWNET).map(|()| Namespace::current());
    thread::spawn(make).join().unwrap().unwrap().unwrap()
}

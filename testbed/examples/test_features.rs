//! Does nothing. `make build` builds it, because Cargo then enables the same features in every
//! dependency as it does for the tests. Otherwise the tests would compile most of them again.

fn main() {}

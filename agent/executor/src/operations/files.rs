//! Carries out the [files requests](crate::protocol::files).

mod describe;
mod directory;
mod exclude;
mod install;
mod record;
mod text;

/// Performs a request in this process.
#[cfg(test)]
fn perform<R: super::Operation>(
    request: R,
    mut input: impl std::io::Read + Send,
) -> anyhow::Result<R::Response> {
    use super::step::{Host, Step};

    let host = Host::for_test("shop");
    request.perform(&mut Step { input: &mut input, output: &mut std::io::sink(), host: &host })
}

//! The program that a container runs, as Docker and Podman report it.

use weft_container::engine::{ContainerInspect, Needs};

pub(crate) struct Program(pub(super) ContainerInspect);

impl Program {
    pub(super) const NEEDS: Needs = Needs::valid(&["Path", "Args", "Config.Image"]);

    /// Returns the image's name. It identifies an image across hosts better than the image's ID,
    /// which differs if each host has built the image itself.
    pub(crate) fn image(&self) -> &str {
        &self.0.config.image
    }

    /// Returns the command line, which may contain secrets.
    pub(crate) fn command(&self) -> String {
        let mut words = vec![self.0.path.as_str()];
        words.extend(self.0.args.iter().map(String::as_str));
        words.join("\0")
    }
}

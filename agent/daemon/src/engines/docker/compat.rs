//! Released functions that the agent itself no longer calls.

use weft_host::config::Config;

use super::Places;

impl Places {
    pub fn of(config: &Config) -> Self {
        Self::configured(&config.into())
    }
}

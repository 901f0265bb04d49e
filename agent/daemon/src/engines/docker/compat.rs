//! Public functions that are kept only for compatibility with earlier releases.

use weft_host::config::Config;

use super::Places;

impl Places {
    pub fn of(config: &Config) -> Self {
        Self::configured(&config.into())
    }
}

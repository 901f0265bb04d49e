//! The settings that [`Config`](super::Config) has no field for. Other programs build that struct
//! with a literal, so it cannot gain one.

use serde::{Deserialize, de::IgnoredAny};
use toml::Spanned;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[doc(hidden)]
pub struct Extras {
    /// Whether the operator has set `uplink_pool`.
    pub sets_pool: bool,
    /// Whether tc programs may forward packets past the nftables rules.
    pub fast_path: bool,
}

impl Default for Extras {
    fn default() -> Self {
        Self { sets_pool: false, fast_path: true }
    }
}

impl Extras {
    /// Reads the settings from a configuration file. Also returns the file without the lines that
    /// `Config` would refuse. The other lines keep their numbers.
    pub(super) fn take_from(text: &str) -> Result<(Self, String), toml::de::Error> {
        #[derive(Deserialize)]
        struct Keys {
            uplink_pool: Option<IgnoredAny>,
            fast_path: Option<Spanned<bool>>,
        }
        let Keys { uplink_pool, fast_path } = toml::from_str(text)?;
        let mut rest = text.to_owned();
        if let Some(value) = fast_path.as_ref().map(Spanned::span) {
            let line = text[..value.start].rfind('\n').map_or(0, |at| at + 1);
            rest.replace_range(line..value.end, "");
        }
        let fast_path = fast_path.is_none_or(Spanned::into_inner);
        Ok((Self { sets_pool: uplink_pool.is_some(), fast_path }, rest))
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn fast_path_is_read_and_checked() {
        let of = |text| Config::parse_with_extras(text).map(|(_, extras)| extras.fast_path);
        assert_eq!(of("relay = false"), Ok(true));
        assert_eq!(of("relay = false\n  'fast_path' = false # off\ndns_ttl = 1"), Ok(false));
        for (text, place) in
            [("fast_path = 0", "line 1"), ("fast_path = true\nrelay = 1", "line 2")]
        {
            assert!(of(text).unwrap_err().to_string().contains(place), "{text}");
        }
    }
}

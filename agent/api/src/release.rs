//! Compares weft's versions.

use std::{fmt, str::FromStr};

/// The major and minor number of a version. Versions that differ only in the rest are compatible.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Release {
    major: u32,
    minor: u32,
}

impl Release {
    /// The release before this one, and the oldest whose agents the commands work with.
    pub const PREVIOUS: Self = Self { major: 0, minor: 9 };

    /// Returns whether no release lies between the two. The first release of a major version
    /// counts as adjacent to all of the one before, whose last release is not known here.
    pub fn is_adjacent(self, other: Self) -> bool {
        let older = self.min(other);
        let newer = self.max(other);
        if older.major == newer.major {
            newer.minor - older.minor <= 1
        } else {
            newer.major - older.major == 1 && newer.minor == 0
        }
    }
}

/// Parses a version such as `1.2.3 (1a2b3c4d5)`.
impl FromStr for Release {
    type Err = InvalidVersion;

    fn from_str(version: &str) -> Result<Self, InvalidVersion> {
        let mut numbers = version.split('.').map(str::parse);
        let mut next_number = || {
            let number = numbers.next().and_then(Result::ok);
            number.ok_or_else(|| InvalidVersion(version.to_owned()))
        };
        Ok(Self { major: next_number()?, minor: next_number()? })
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.0", self.major, self.minor)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a version of weft")]
pub struct InvalidVersion(String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_release_follows_the_version() {
        assert!(release(env!("CARGO_PKG_VERSION")).is_adjacent(Release::PREVIOUS));
    }

    #[test]
    fn adjacent_releases_differ_by_one_step() {
        for (a, b, expected) in [
            ("0.8.0", "0.8.3 (abc)", true),
            ("0.10.0", "0.9.1", true),
            ("0.8.0", "0.10.0", false),
            ("0.12.0", "1.0.0", true),
            ("0.12.0", "1.1.0", false),
        ] {
            assert_eq!(release(a).is_adjacent(release(b)), expected, "{a} {b}");
        }
    }

    #[test]
    fn other_text_is_no_release() {
        for text in ["", "8", "v0.8.0", "latest"] {
            assert!(text.parse::<Release>().is_err(), "{text}");
        }
    }

    fn release(version: &str) -> Release {
        version.parse().unwrap()
    }
}

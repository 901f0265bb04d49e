//! The normalised form in which DNS names are stored and compared.

/// A DNS name in lookup form: lower case, with its labels in reverse order.
///
/// `tasks.web.app` becomes `app.web.tasks`, so the key of a name is a prefix of the keys of its
/// subdomains.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Key(String);

impl Key {
    /// Builds a key from labels in the usual order, leftmost first.
    pub(crate) fn of<'a>(labels: impl DoubleEndedIterator<Item = &'a str>) -> Self {
        let mut text = String::new();
        Self::write(&mut text, labels);
        Self(text)
    }

    /// Builds a key from wire-format labels, leftmost first and without the root label.
    ///
    /// Bytes that are invalid in cluster names become `?`, which matches no stored name.
    pub(crate) fn of_wire<'a>(labels: impl Iterator<Item = &'a [u8]>) -> Self {
        // Fill the buffer backwards, because the leftmost label comes last in a key.
        let mut text = [b'.'; MAX_NAME];
        let mut start = MAX_NAME;
        for label in labels {
            // Between two labels, skip one byte, which is already a dot.
            let end = if start == MAX_NAME { start } else { start - 1 };
            start = end - label.len();
            for (to, &byte) in text[start..end].iter_mut().zip(label) {
                *to = match byte {
                    b'-' | b'_' => byte,
                    _ if byte.is_ascii_alphanumeric() => byte.to_ascii_lowercase(),
                    _ => b'?',
                };
            }
        }
        let text = std::str::from_utf8(&text[start..]).expect("every byte is ASCII");
        Self(text.to_owned())
    }

    /// Appends the key of `labels` to `text`.
    pub(crate) fn write<'a>(text: &mut String, labels: impl DoubleEndedIterator<Item = &'a str>) {
        let start = text.len();
        for label in labels.rev() {
            if text.len() > start {
                text.push('.');
            }
            text.push_str(label);
        }
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn into_string(self) -> String {
        self.0
    }

    pub(crate) fn labels(&self) -> impl Iterator<Item = &str> {
        self.0.split('.').filter(|label| !label.is_empty())
    }

    pub(crate) fn label_count(&self) -> usize {
        self.labels().count()
    }

    /// Returns the part of this key below `ancestor`.
    pub(crate) fn below(&self, ancestor: &Self) -> Option<&str> {
        below(&self.0, &ancestor.0)
    }
}

/// Returns the part of `key` below `ancestor`. The result is empty if both are equal, and `None` if
/// `key` is not under `ancestor`.
pub(crate) fn below<'a>(key: &'a str, ancestor: &str) -> Option<&'a str> {
    let rest = key.strip_prefix(ancestor)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_prefix('.') }
}

/// Maximum length of a name in wire format, including each label's length byte (RFC 1035 §3.1).
const MAX_NAME: usize = 255;

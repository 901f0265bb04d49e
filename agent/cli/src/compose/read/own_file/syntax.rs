//! Parses weft's generated files after a YAML formatter has rewritten them. Performs no I/O.
//!
//! It reads block and flow collections, tags, comments and the three styles of inline scalars. That
//! is not all of YAML, but the caller compares the result with a checksum. A file that is misread
//! therefore counts as edited.

use serde_json::Value;

/// The maximum nesting depth, which bounds the parser's recursion. It is twice the depth of weft's
/// own files.
const MAX_DEPTH: usize = 16;

pub(super) enum Node {
    Scalar(Value),
    List(Vec<Self>),
    Mapping(Vec<(String, Self)>),
    Tagged(String, Box<Self>),
}

/// Returns the documents in `text`, or `None` if it has unknown syntax.
pub(super) fn parse(text: &str) -> Option<Vec<Node>> {
    let mut parser = Parser { text, rest: text, depth: 0 };
    let mut documents = Vec::new();

    parser.accept("---");
    while parser.peek().is_some() {
        if !documents.is_empty() {
            parser.expect("---")?;
        }
        documents.push(parser.node(Context::Block { min_column: 0 })?);
    }
    Some(documents)
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Context {
    /// Indentation shows the structure, and a nested mapping starts at `min_column` or later.
    Block { min_column: usize },
    /// Inside brackets or braces.
    Flow,
}

/// A recursive descent parser. Its methods return `None` on a syntax error.
#[derive(Clone)]
struct Parser<'a> {
    text: &'a str,
    rest: &'a str,
    depth: usize,
}

impl<'a> Parser<'a> {
    fn node(&mut self, context: Context) -> Option<Node> {
        if self.depth == MAX_DEPTH {
            return None;
        }

        self.depth += 1;
        let node = match self.peek()? {
            '!' => {
                let tag = self.take(self.rest.find(char::is_whitespace)?);
                Node::Tagged(tag.into(), Box::new(self.node(context)?))
            }
            '{' => self.flow_mapping()?,
            '[' => self.flow_list()?,
            _ if self.rest.starts_with("- ") => self.block_list()?,
            _ if self.is_at_block_key(context) => self.block_mapping()?,
            _ => Node::Scalar(self.scalar(context)?),
        };
        self.depth -= 1;
        Some(node)
    }

    fn flow_mapping(&mut self) -> Option<Node> {
        let mut entries = Vec::new();
        self.expect("{")?;
        while !self.accept("}") {
            entries.push((self.key(Context::Flow)?, self.node(Context::Flow)?));
            self.accept(",");
        }
        Some(Node::Mapping(entries))
    }

    fn flow_list(&mut self) -> Option<Node> {
        let mut items = Vec::new();
        self.expect("[")?;
        while !self.accept("]") {
            items.push(self.node(Context::Flow)?);
            self.accept(",");
        }
        Some(Node::List(items))
    }

    fn block_mapping(&mut self) -> Option<Node> {
        let column = self.column();
        let nested = Context::Block { min_column: column + 1 };

        let mut entries = Vec::new();
        while self.peek().is_some() && self.column() == column && !self.rest.starts_with("---") {
            entries.push((self.key(nested)?, self.node(nested)?));
        }
        Some(Node::Mapping(entries))
    }

    fn block_list(&mut self) -> Option<Node> {
        let column = self.column();
        let mut items = Vec::new();
        while self.peek().is_some() && self.column() == column && self.accept("- ") {
            items.push(self.node(Context::Block { min_column: column + 1 })?);
        }
        Some(Node::List(items))
    }

    fn is_at_block_key(&self, context: Context) -> bool {
        let Context::Block { min_column } = context else { return false };
        self.column() >= min_column && self.clone().key(context).is_some()
    }

    fn key(&mut self, context: Context) -> Option<String> {
        let key = self.scalar(context)?.as_str()?.to_owned();
        self.expect(":")?;
        Some(key)
    }

    fn scalar(&mut self, context: Context) -> Option<Value> {
        match self.peek()? {
            '"' => serde_json::from_str(&self.quoted('"')?).ok(),
            '\'' => Some(self.quoted('\'')?.trim_matches('\'').into()),
            _ => {
                let plain = self.plain(context)?;
                Some(serde_json::from_str(plain).unwrap_or_else(|_| plain.into()))
            }
        }
    }

    /// Returns a quoted scalar with its quotes, and joins the lines into which it was folded.
    fn quoted(&mut self, quote: char) -> Option<String> {
        let inner_length = self.rest[1..].find(quote)?;
        let lines = self.take(inner_length + 2).lines().map(str::trim);
        Some(Vec::from_iter(lines).join(" "))
    }

    /// Consumes an unquoted scalar, up to the first terminator on its line.
    fn plain(&mut self, context: Context) -> Option<&'a str> {
        let mut terminators = vec!["\n", " #", ": ", ":\n"];
        if context == Context::Flow {
            terminators.extend([",", "]", "}"]);
        }

        let line = self.rest.split_inclusive('\n').next()?;
        let end = terminators.into_iter().filter_map(|terminator| line.find(terminator)).min();
        let plain = self.take(end.unwrap_or(line.len())).trim_end();
        (!plain.is_empty()).then_some(plain)
    }

    /// Skips white space and comments, and returns the next character.
    fn peek(&mut self) -> Option<char> {
        self.rest = self.rest.trim_start();
        while self.rest.starts_with('#') {
            self.rest = self.rest.split_once('\n').map_or("", |(_, rest)| rest.trim_start());
        }
        self.rest.chars().next()
    }

    fn expect(&mut self, token: &str) -> Option<()> {
        self.peek()?;
        self.rest = self.rest.strip_prefix(token)?;
        Some(())
    }

    fn accept(&mut self, token: &str) -> bool {
        self.expect(token).is_some()
    }

    fn take(&mut self, length: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest;
        taken
    }

    fn column(&self) -> usize {
        let consumed = &self.text[..self.text.len() - self.rest.len()];
        consumed.rsplit('\n').next().map_or(0, str::len)
    }
}

//! Reads YAML, JSON and TOML into one tree, whose parts know their line.

use std::collections::HashMap;

use saphyr_parser::{Event, Parser, ScalarStyle, Span};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Deepest nesting.
const DEPTH_MAX: usize = 64;
/// Most values in a file, counting those that aliases repeat.
const NODES_MAX: usize = 100_000;

/// A value and where it begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Line, from 1.
    pub line: usize,
    /// The value.
    pub value: Value,
}

/// A value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// Nothing was written.
    Null,
    /// Text, a number or a truth value, as it was written.
    Text(String),
    /// A list.
    List(Vec<Node>),
    /// Names with values, in the order of the file.
    Map(Vec<Entry>),
}

/// A name with its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Line of the name, from 1.
    pub line: usize,
    /// Name.
    pub key: String,
    /// Value.
    pub node: Node,
}

/// What is wrong with a file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct Problem {
    /// Line, from 1.
    pub line: usize,
    /// What is wrong, and what is possible.
    pub message: String,
}

/// A [`Problem`] at a line.
pub fn problem(line: usize, message: impl Into<String>) -> Problem {
    Problem { line, message: message.into() }
}

impl Node {
    /// The value of this name, if the node is a map that has it.
    pub fn get(&self, key: &str) -> Option<&Node> {
        let Value::Map(entries) = &self.value else { return None };
        entries.iter().find(|entry| entry.key == key).map(|entry| &entry.node)
    }

    /// Number of values. Long texts count as several.
    fn size(&self) -> usize {
        1 + match &self.value {
            Value::Null => 0,
            Value::Text(text) => text.len() / 64,
            Value::List(items) => items.iter().map(Self::size).sum(),
            Value::Map(entries) => entries.iter().map(|entry| entry.node.size()).sum(),
        }
    }
}

/// Reads all documents of a YAML or JSON file.
///
/// # Errors
/// The file is not valid, or too large.
pub fn yaml(text: &str) -> Result<Vec<Node>, Problem> {
    let mut reader = Reader { parser: Parser::new_from_str(text), anchors: HashMap::new(), left: NODES_MAX };
    let mut documents = vec![];
    loop {
        match reader.next()? {
            (Event::StreamEnd, _) => return Ok(documents),
            (Event::DocumentStart(_), _) => {
                let first = reader.next()?;
                let node = reader.node(first, 0)?;
                // `---` at the end of a file begins an empty document.
                if node.value != Value::Null {
                    documents.push(node);
                }
            }
            _ => {}
        }
    }
}

struct Reader<'a> {
    parser: Parser<'a, saphyr_parser::StrInput<'a>>,
    anchors: HashMap<usize, Node>,
    left: usize,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Span), Problem> {
        match self.parser.next() {
            Some(Ok(event)) => Ok(event),
            Some(Err(error)) => Err(problem(error.marker().line(), error.info())),
            None => Ok((Event::StreamEnd, Span::default())),
        }
    }

    fn take(&mut self, line: usize, nodes: usize) -> Result<(), Problem> {
        let left = self.left.checked_sub(nodes);
        self.left =
            left.ok_or_else(|| problem(line, format!("the file has more than {NODES_MAX} values")))?;
        Ok(())
    }

    fn node(&mut self, (event, span): (Event<'a>, Span), depth: usize) -> Result<Node, Problem> {
        let line = span.start.line();
        if depth > DEPTH_MAX {
            return Err(problem(line, format!("values are nested more than {DEPTH_MAX} deep")));
        }
        self.take(line, 1)?;
        let (value, anchor) = match event {
            Event::Alias(anchor) => {
                let Some(node) = self.anchors.get(&anchor).cloned() else {
                    return Err(problem(line, "an alias cannot be inside the value that it repeats"));
                };
                self.take(line, node.size())?;
                return Ok(node);
            }
            Event::Scalar(text, style, anchor, _) => {
                let null = style == ScalarStyle::Plain && ["", "~", "null", "Null", "NULL"].contains(&&*text);
                (if null { Value::Null } else { Value::Text(text.into_owned()) }, anchor)
            }
            Event::SequenceStart(anchor, _) => {
                let mut items = vec![];
                loop {
                    match self.next()? {
                        (Event::SequenceEnd, _) => break,
                        event => items.push(self.node(event, depth + 1)?),
                    }
                }
                (Value::List(items), anchor)
            }
            Event::MappingStart(anchor, _) => (Value::Map(self.entries(depth)?), anchor),
            other => return Err(problem(line, format!("a value is missing ({other:?})"))),
        };
        let node = Node { line, value };
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn entries(&mut self, depth: usize) -> Result<Vec<Entry>, Problem> {
        let (mut entries, mut merged) = (Vec::<Entry>::new(), vec![]);
        let mut known = std::collections::HashSet::new();
        loop {
            let event = self.next()?;
            if event.0 == Event::MappingEnd {
                break;
            }
            let key = self.node(event, depth + 1)?;
            let after = self.next()?;
            let node = self.node(after, depth + 1)?;
            let name = match key.value {
                Value::Text(name) => name,
                Value::Null => "null".into(),
                _ => return Err(problem(key.line, "a name must be a text")),
            };
            match node.value {
                Value::Map(others) if name == "<<" => merged.extend(others),
                Value::List(maps) if name == "<<" => {
                    for map in maps {
                        let Value::Map(others) = map.value else {
                            return Err(problem(map.line, "<< needs maps"));
                        };
                        merged.extend(others);
                    }
                }
                _ if !known.insert(name.clone()) => {
                    return Err(problem(key.line, format!("{name:?} is defined twice")));
                }
                _ => entries.push(Entry { line: key.line, key: name, node }),
            }
        }
        // Own entries win over merged ones, and earlier merged ones over later.
        entries.extend(merged.into_iter().filter(|entry| known.insert(entry.key.clone())));
        Ok(entries)
    }
}

/// Reads a TOML file.
///
/// # Errors
/// The file is not valid.
pub fn toml(text: &str) -> Result<Node, Problem> {
    let starts: Vec<usize> =
        std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1)).collect();
    let line = |at: usize| starts.partition_point(|start| *start <= at);
    let table = DeTable::parse(text)
        .map_err(|error| problem(error.span().map_or(1, |span| line(span.start)), error.message()))?;
    let at = line(table.span().start);
    Ok(Node { line: at, value: table_value(table.get_ref(), &line) })
}

fn table_value(table: &DeTable<'_>, line: &impl Fn(usize) -> usize) -> Value {
    let mut entries: Vec<(usize, Entry)> = table
        .iter()
        .map(|(key, value)| {
            let at = key.span().start;
            (at, Entry { line: line(at), key: key.get_ref().to_string(), node: toml_node(value, line) })
        })
        .collect();
    entries.sort_by_key(|(at, _)| *at);
    Value::Map(entries.into_iter().map(|(_, entry)| entry).collect())
}

fn toml_node(node: &Spanned<DeValue<'_>>, line: &impl Fn(usize) -> usize) -> Node {
    let value = match node.get_ref() {
        DeValue::String(text) => Value::Text(text.to_string()),
        DeValue::Integer(number) => Value::Text(number.to_string()),
        DeValue::Float(number) => Value::Text(number.to_string()),
        DeValue::Boolean(truth) => Value::Text(truth.to_string()),
        DeValue::Datetime(time) => Value::Text(time.to_string()),
        DeValue::Array(items) => Value::List(items.iter().map(|item| toml_node(item, line)).collect()),
        DeValue::Table(table) => table_value(table, line),
    };
    Node { line: line(node.span().start), value }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn show(node: &Node) -> String {
        match &node.value {
            Value::Null => "~".into(),
            Value::Text(text) => text.clone(),
            Value::List(items) => format!("[{}]", items.iter().map(show).collect::<Vec<_>>().join(",")),
            Value::Map(entries) => {
                let entry = |entry: &Entry| format!("{}@{}:{}", entry.key, entry.line, show(&entry.node));
                format!("{{{}}}", entries.iter().map(entry).collect::<Vec<_>>().join(","))
            }
        }
    }

    #[test]
    fn yaml_json_and_toml_give_the_same_tree_with_lines() {
        let expected = "{a@1:1,b@2:[x,y],c@3:{d@3:true}}";
        let files = yaml("a: 1\nb: [x, 'y']\nc: {d: true}\n---\n").unwrap();
        assert_eq!(files.iter().map(show).collect::<Vec<_>>(), [expected]);
        assert_eq!(
            show(&yaml("{\"a\": 1,\n\"b\": [\"x\", \"y\"],\n\"c\": {\"d\": true}}").unwrap()[0]),
            expected
        );
        assert_eq!(show(&toml("a = 1\nb = ['x', \"y\"]\nc.d = true").unwrap()), expected);
    }

    #[test]
    fn yaml_anchors_and_merge_keys_work_and_explicit_keys_win() {
        let text = "x: &x\n  a: 1\n  b: 2\ny:\n  <<: *x\n  b: 3\nz: *x\n";
        assert_eq!(show(&yaml(text).unwrap()[0]), "{x@1:{a@2:1,b@3:2},y@4:{b@6:3,a@2:1},z@7:{a@2:1,b@3:2}}");
    }

    #[test]
    fn errors_have_their_line_and_small_files_cannot_become_large() {
        for (text, line) in [("a: 1\na: 2", 2), ("a: 1\nb: [1", 2), ("a: &a\n  b: *a", 2)] {
            assert!(yaml(text).unwrap_err().line >= line, "{text}");
        }
        assert_eq!(toml("a = 1\nb = ").unwrap_err().line, 2);
        let mut bomb = "a0: &a0 [1,1,1,1,1,1,1,1,1,1]\n".to_owned();
        for n in 1..9 {
            bomb.push_str(&format!("a{n}: &a{n} [{}]\n", vec![format!("*a{}", n - 1); 10].join(",")));
        }
        assert!(yaml(&bomb).unwrap_err().message.contains("more than"));
        let long = format!("a: &a {}\nb: [{}]", "x".repeat(1 << 20), "*a, ".repeat(50));
        assert!(yaml(&long).unwrap_err().message.contains("more than"));
        assert!(yaml(&"[".repeat(100_000)).is_err());
    }
}

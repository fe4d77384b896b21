//! Reads YAML, JSON and TOML into one tree, whose parts know their line.

use std::collections::HashMap;

use granit_parser::{ErrorKind, Event, Options, Parser, ScalarStyle, Span, StrInput};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::node::NODE_BYTES;
pub use super::node::{Entry, Node, Problem, Tag, Value, problem};

/// Deepest nesting.
const DEPTH_MAX: usize = 64;
/// Most memory for the values of a file, counting those that aliases repeat.
const MIB_MAX: usize = 32;
/// Most text that is parsed to find comments without a space. Each one takes another pass.
const REPAIR_BYTES_MAX: usize = 4 << 20;

/// Reads all documents of a YAML or JSON file.
///
/// # Errors
/// The file is not valid, or too large.
pub fn yaml(text: &str) -> Result<Vec<Node>, Problem> {
    let mut options = Options::default();
    // As in Docker, a block at the end of the file gets no line break that the file lacks.
    options.block_scalar_eof_without_line_feed = true;
    let text = with_separated_comments(text);
    let parser = Parser::new_from_str_with_options(&text, options);
    let mut reader = Reader { parser, anchors: HashMap::new(), left: MIB_MAX << 20 };
    let mut documents = vec![];
    loop {
        match reader.next()? {
            (Event::StreamEnd { .. }, _) => return Ok(documents),
            (Event::DocumentStart { .. }, _) => {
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

/// Docker accepts a comment directly after a quote or a bracket, where YAML needs a space.
fn with_separated_comments(text: &str) -> String {
    let mut text = text.to_owned();
    let candidates: usize = ["\"#", "'#", "]#", "}#", ",#"].iter().map(|end| text.matches(end).count()).sum();
    for _ in 0..candidates.min(REPAIR_BYTES_MAX / text.len().max(1)) {
        let error = Parser::new_from_str(&text).find_map(Result::err);
        let error = error.filter(|error| matches!(error.kind(), ErrorKind::CommentNotSeparated));
        let parts = error.and_then(|error| text.split_at_checked(error.marker().byte_offset()?));
        let Some((before, comment)) = parts else { break };
        text = format!("{before} {comment}");
    }
    text
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    anchors: HashMap<usize, Node>,
    left: usize,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Span), Problem> {
        match self.parser.next() {
            Some(Ok(event)) => Ok(event),
            Some(Err(error)) => Err(problem(error.marker().line(), error.info())),
            None => Err(problem(1, "the file ends too early")),
        }
    }

    fn take(&mut self, line: usize, bytes: usize) -> Result<(), Problem> {
        let left = self.left.checked_sub(bytes);
        self.left = left
            .ok_or_else(|| problem(line, format!("the values of the file take more than {MIB_MAX} MiB")))?;
        Ok(())
    }

    fn node(&mut self, (event, span): (Event<'a>, Span), depth: usize) -> Result<Node, Problem> {
        let line = span.start.line();
        check_depth(line, depth)?;
        self.take(line, NODE_BYTES)?;
        let (tag, anchor) = (tag_of(&event), event.anchor_id());
        let value = match event {
            Event::Alias { anchor_id, .. } => {
                let Some(node) = self.anchors.get(&anchor_id).cloned() else {
                    return Err(problem(line, "an alias cannot be inside the value that it repeats"));
                };
                self.take(line, node.size())?;
                check_depth(line, depth + node.depth())?;
                return Ok(node);
            }
            Event::Scalar { value, .. } => {
                let null = tag == Tag::Plain && ["", "~", "null", "Null", "NULL"].contains(&&*value);
                if null { Value::Null } else { Value::Text(value.into_owned()) }
            }
            Event::SequenceStart { .. } => {
                let mut items = vec![];
                loop {
                    match self.next()? {
                        (Event::SequenceEnd { .. }, _) => break,
                        event => items.push(self.node(event, depth + 1)?),
                    }
                }
                Value::List(items)
            }
            Event::MappingStart { .. } => Value::Map(self.entries(depth)?),
            other => return Err(problem(line, format!("a value is missing ({other:?})"))),
        };
        let node = Node { line, value, tag };
        if let Some(anchor) = anchor {
            self.take(line, node.size())?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn entries(&mut self, depth: usize) -> Result<Vec<Entry>, Problem> {
        let (mut entries, mut merged) = (Vec::<Entry>::new(), vec![]);
        let mut known = std::collections::HashSet::new();
        loop {
            let event = self.next()?;
            if matches!(event.0, Event::MappingEnd { .. }) {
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
        // As in Docker, `!reset` affects earlier files, but not what `<<` brings in.
        for entry in entries.iter().filter(|entry| entry.node.tag == Tag::Reset) {
            known.remove(&entry.key);
        }
        // Own entries win over merged ones, and earlier merged ones over later.
        entries.extend(merged.into_iter().filter(|entry| known.insert(entry.key.clone())));
        Ok(entries)
    }
}

fn check_depth(line: usize, depth: usize) -> Result<(), Problem> {
    if depth > DEPTH_MAX {
        return Err(problem(line, format!("values are nested more than {DEPTH_MAX} deep")));
    }
    Ok(())
}

fn tag_of(event: &Event<'_>) -> Tag {
    match event.tag().map(granit_parser::Tag::suffix) {
        Some("reset") => Tag::Reset,
        Some("override") => Tag::Override,
        Some("int" | "float" | "bool" | "null" | "timestamp") => Tag::Plain,
        None if matches!(event.scalar(), Some((_, ScalarStyle::Plain { .. }))) => Tag::Plain,
        _ => Tag::None,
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
    Ok(Node::new(at, table_value(table.get_ref(), &line)))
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
    Node::new(line(node.span().start), value)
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
        let key = format!("a: &a\n  ? {}\n  : 1\nb: [{}]", "x".repeat(50_000), "*a,".repeat(17_000));
        assert!(yaml(&key).unwrap_err().message.contains("more than"));
        let deep: String = (1..99).map(|n| format!("- &a{n} [*a{}]\n", n - 1)).collect();
        assert!(yaml(&format!("- &a0 x\n{deep}")).unwrap_err().message.contains("nested"));
        assert!(yaml(&"[".repeat(100_000)).is_err());
    }
}

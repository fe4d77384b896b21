//! Gives the values of one document their meaning: replaces variables, and reads numbers as Docker does.

use super::reading::Reading;
use super::scalars;
use super::types::{self, Type};
use super::variables::{Variables, expand};
use crate::error::ManifestError;
use crate::tree::{Entry, Node, Tag, Value};

/// Interpolates the documents of a file.
pub struct Interpolation<'a> {
    /// The offset of the file's line numbers.
    pub offset: usize,
    pub variables: &'a Variables,
    pub reading: &'a mut Reading,
}

impl Interpolation<'_> {
    /// Changes the value at `path` and all values below it.
    ///
    /// # Errors
    /// A variable has no valid form, or is required and not set.
    pub fn apply<'n>(&mut self, node: &'n mut Node, path: &mut Vec<&'n str>) -> Result<(), ManifestError> {
        node.line += self.offset;
        match &mut node.value {
            Value::Text(text) if text.contains('$') => {
                *text = self.expanded(node.line, text)?;
                if node.tag == Tag::Plain {
                    node.tag = Tag::None;
                }
            }
            Value::Text(text) if node.tag == Tag::Plain => self.scalar(node.line, text, path),
            Value::Null | Value::Text(_) => {}
            Value::List(items) => items.iter_mut().try_for_each(|item| self.apply(item, path))?,
            Value::Map(entries) => {
                for Entry { line, key, node } in entries {
                    *line += self.offset;
                    path.push(key);
                    self.apply(node, path)?;
                    path.pop();
                }
            }
        }
        Ok(())
    }

    fn expanded(&mut self, line: usize, text: &str) -> Result<String, ManifestError> {
        let mut missing = vec![];
        let result = expand(text, &|name| self.variables.get(name).map(String::as_str), &mut missing);
        let result = result.map_err(|error| self.reading.wrong(line, error.to_string()))?;
        self.reading.count(line, result.len())?;
        self.reading.notes.unset(line, &missing);
        Ok(result)
    }

    fn scalar(&mut self, line: usize, text: &mut String, path: &[&str]) {
        let meant = match types::of(path) {
            Type::Setting => scalars::canonical(text),
            Type::Mode => scalars::integer(text).map(|mode| format!("0{mode:o}")),
            Type::Amount | Type::Number | Type::Bytes => {
                scalars::integer(text).map(|number| number.to_string())
            }
            Type::Text | Type::Flag | Type::Truth | Type::Duration => None,
        };
        let Some(meant) = meant else { return };
        if let ["services", _, "environment", name] = path
            && !meant.eq_ignore_ascii_case(text)
        {
            let what = "is a number or date, which Docker and Blixard rewrite; quotes keep it as it is";
            self.reading.notes.add(line, &format!("the value of {name}"), what);
        }
        *text = meant;
    }
}

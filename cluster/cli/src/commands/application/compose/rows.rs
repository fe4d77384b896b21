//! The option `--format` of Docker's lists: JSON, or a template with fields such as `{{.Name}}`.

use serde_json::Value;

use crate::error::CliError;
use crate::output::{Output, Table, printable};

/// A list whose rows have a value for each field.
pub struct Rows<const N: usize> {
    /// The name of each field, and the heading of its column.
    pub fields: [(&'static str, &'static str); N],
    pub rows: Vec<[Value; N]>,
}

impl<const N: usize> Rows<N> {
    /// Each row as an object.
    pub fn objects(&self) -> Vec<Value> {
        let names = self.fields.map(|(name, _)| name);
        self.rows.iter().map(|row| names.into_iter().zip(row.iter().cloned()).collect()).collect()
    }

    /// Prints the rows with a template. If it begins with `table`, tabs separate columns with headings.
    pub fn print(&self, output: Output, template: &str) -> Result<(), CliError> {
        let template = template.replace("\\t", "\t").replace("\\n", "\n");
        let Some(columns) = template.strip_prefix("table ") else {
            let parts = self.parse(&template)?;
            return self.rows.iter().try_for_each(|row| output.text(&(fill(&parts, row) + "\n")));
        };
        let columns = columns.split('\t').map(|it| self.parse(it.trim())).collect::<Result<Vec<_>, _>>()?;
        let heading =
            |parts: &Parts<'_>| parts.iter().find_map(|(_, field)| Some(self.fields.get((*field)?)?.1));
        let mut table = Table::new(&Vec::from_iter(columns.iter().map(|it| heading(it).unwrap_or_default())));
        for row in &self.rows {
            table.row(columns.iter().map(|parts| fill(parts, row)).collect());
        }
        output.text(&table.render())
    }

    fn parse<'a>(&self, mut template: &'a str) -> Result<Parts<'a>, CliError> {
        let (mut parts, names) = (vec![], self.fields.map(|(name, _)| name));
        while let Some((text, rest)) = template.split_once("{{") {
            let found = rest.split_once("}}").and_then(|(action, rest)| {
                Some((names.iter().position(|name| action.trim().strip_prefix('.') == Some(name))?, rest))
            });
            let (field, rest) = found.ok_or_else(|| CliError::Usage {
                message: format!("--format knows only the fields .{}", names.join(" .")),
                suggestion: "--format '{{.Name}}'; for anything else: --format json | jq".into(),
            })?;
            parts.push((text, Some(field)));
            template = rest;
        }
        parts.push((template, None));
        Ok(parts)
    }
}

/// Texts of a template, each with the number of the field that follows it.
type Parts<'a> = Vec<(&'a str, Option<usize>)>;

fn fill(parts: &Parts<'_>, row: &[Value]) -> String {
    let mut line = String::new();
    for (text, field) in parts {
        line.push_str(text);
        match field.and_then(|field| row.get(field)) {
            Some(Value::String(value)) => line.push_str(&printable(value)),
            Some(Value::Null) | None => {}
            Some(other) => line.push_str(&printable(&other.to_string())),
        }
    }
    line
}

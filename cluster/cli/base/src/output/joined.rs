//! Prints the lists of several clusters as one.

use super::gathered::Listing;
use super::{Output, Table};
use crate::error::CliError;

/// Prints the lists of these contexts as one, in which each entry names its context.
pub fn print(output: Output, listings: &[(&str, Listing)]) -> Result<(), CliError> {
    if output.structured() {
        let mut all = vec![];
        for (context, listing) in listings {
            for mut value in listing.values.iter().cloned() {
                value.as_object_mut().map(|fields| fields.insert("context".into(), (*context).into()));
                all.push(value);
            }
        }
        output.value(&all)?;
    } else if output.names_only() {
        // A bare name would lead a later command to the object of that name in another cluster.
        for (context, listing) in listings {
            listing.names.iter().try_for_each(|name| output.line(&format!("{context}/{name}")))?;
        }
    } else if !listings.is_empty() {
        output.text(&joined(listings.iter().map(|(context, listing)| (*context, listing.table.as_str()))))?;
    }
    for (context, listing) in listings {
        listing.notes.iter().for_each(|note| output.note(&format!("{context}: {note}")));
    }
    Ok(())
}

/// Joins tables by the names of their columns, because some columns appear only where they have content.
fn joined<'a>(tables: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let tables: Vec<_> = tables.map(|(context, text)| (context, Table::of_text(text))).collect();
    let mut head: Vec<&str> = vec![];
    for (_, table) in &tables {
        let mut at = 0;
        for name in &table.head {
            if !head.contains(&name.as_str()) {
                head.insert(at, name);
            }
            at = head.iter().position(|known| known == name).map_or(at, |found| found + 1);
        }
    }
    let mut all = Table::new(&[&["CONTEXT"], head.as_slice()].concat());
    for (context, table) in &tables {
        let places: Vec<_> = head.iter().map(|name| table.head.iter().position(|own| own == name)).collect();
        for row in &table.rows {
            let cells =
                places.iter().map(|place| place.and_then(|at| row.get(at)).cloned().unwrap_or_default());
            all.row(std::iter::once((*context).to_owned()).chain(cells).collect());
        }
    }
    all.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_with_different_columns_are_joined_by_the_names_of_these() {
        let mut one = Table::new(&["NAME", "NOTE"]);
        one.row(vec!["größe".into(), "three   spaces".into()]);
        let mut two = Table::new(&["NAME", "LAST BACKUP", "NOTE"]);
        two.row(vec!["b".into(), "2h ago".into(), String::new()]);
        let (one, two, none) = (one.render(), two.render(), Table::new(&["NAME", "NOTE"]).render());
        assert_eq!(
            joined([("x", one.as_str()), ("empty", &none), ("y", &two)].into_iter()),
            "CONTEXT   NAME    LAST BACKUP   NOTE\n\
             x         größe   -             three   spaces\n\
             y         b       2h ago        -\n"
        );
    }
}

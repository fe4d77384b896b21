//! Makes one document of the files of a project, and of those that they include and extend.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::inputs::add_variables;
use super::interpolate::Interpolation;
use super::merge::{self, merge};
use super::paths;
use super::reading::Reading;
use super::short_form::listed;
use super::tags::Discarded;
use super::variables::Variables;
use crate::documents;
use crate::error::ManifestError;
use crate::fields::{items, map, text, texts};
use crate::local::paths::clean;
use crate::tree::{Entry, Node, Value};

/// Most documents of a project. A file counts each time that it is included.
const DOCUMENTS_MAX: usize = 1000;
/// Longest chain of services that extend each other, or of files that include each other.
const CHAIN_MAX: usize = 32;

/// The path of a file, and its documents.
pub type File = (PathBuf, Vec<Node>);

/// Assembles a project or an included project.
struct Assembler<'a> {
    /// The absolute folder of the outermost project. All paths in the result start from it.
    root: &'a Path,
    variables: &'a Variables,
    reading: &'a mut Reading,
    /// The files of each include that has led to this project.
    includes: Vec<Vec<PathBuf>>,
    documents: usize,
    /// The files that `extends` has named.
    libraries: HashMap<String, Rc<Library>>,
}

/// The services of one file, which others can extend.
struct Library {
    services: HashMap<String, Node>,
    discarded: Discarded,
    /// A service that is not here may be in another file of the project.
    is_partial: bool,
}

impl Library {
    fn of(document: &Node, discarded: Discarded, is_partial: bool) -> Self {
        let services =
            document.section("services").iter().map(|entry| (entry.key.clone(), entry.node.clone()));
        Self { services: services.collect(), discarded, is_partial }
    }
}

/// Returns the one document that these files stand for.
///
/// # Errors
/// A file cannot be read, or is not valid.
pub fn assemble(
    files: Vec<File>,
    root: &Path,
    variables: &Variables,
    reading: &mut Reading,
) -> Result<Node, ManifestError> {
    let mut assembler =
        Assembler { root, variables, reading, includes: vec![], documents: 0, libraries: HashMap::new() };
    let mut all = assembler.project(files, Path::new(""))?;
    assembler.extend_all(&mut all, Discarded::default(), false)?;
    Ok(all)
}

/// Only the limit ends a chain, because a step may repeat with other variables.
fn check_chain<T: PartialEq>(steps: &[T], what: &str) -> Result<(), String> {
    match steps.split_last() {
        _ if steps.len() <= CHAIN_MAX => Ok(()),
        Some((last, earlier)) if earlier.contains(last) => Err(format!("{what} in a circle")),
        _ => Err(format!("{what} in a chain of more than {CHAIN_MAX} steps; shorten it")),
    }
}

impl Assembler<'_> {
    /// Merges files whose paths start from `folder`.
    fn project(&mut self, files: Vec<File>, folder: &Path) -> Result<Node, ManifestError> {
        let mut all = Node::new(1, Value::Map(vec![]));
        for (path, documents) in files {
            if documents::are_empty(&documents) {
                self.reading.notes.empty_file.get_or_insert_with(|| path.clone());
            }
            for mut document in documents {
                let discarded = self.prepare(&mut document, &path, folder)?;
                let include = document.remove("include");
                for item in include.iter().flat_map(items) {
                    let mut included = self.included(item, folder)?;
                    discarded.apply(&mut included, &[]);
                    document = merge(included, document, &[]);
                }
                discarded.apply(&mut all, &[]);
                self.extend_all(&mut document, discarded, true)?;
                all = merge(all, document, &[]);
            }
        }
        for Entry { node: service, .. } in all.section_mut("services") {
            if let Some(build) = service.get_mut("build").filter(|build| build.get("context").is_none()) {
                build.set("context", Node::of_text(build.line, paths::joined(folder, ".")));
            }
            self.inherit(service)?;
        }
        self.fill_contents(&mut all)?;
        Ok(all)
    }

    /// Does what needs no other document.
    fn prepare(
        &mut self,
        document: &mut Node,
        path: &Path,
        folder: &Path,
    ) -> Result<Discarded, ManifestError> {
        let offset = self.reading.notes.add_file(path);
        self.documents += 1;
        if self.documents > DOCUMENTS_MAX {
            let why = format!("the project has more than {DOCUMENTS_MAX} files and documents; join some");
            return Err(self.reading.wrong(offset + document.line, why));
        }
        self.reading.count(offset + document.line, document.size())?;
        let discarded = Discarded::take(document);
        Interpolation { offset, variables: self.variables, reading: self.reading }
            .apply(document, &mut vec![])?;
        self.reading.located(map(document, "the file"))?;
        document.section_mut("services").iter_mut().for_each(|service| merge::prepare(&mut service.node));
        if folder != Path::new("") {
            paths::change_all(document, &|path| paths::joined(folder, path));
        }
        Ok(discarded)
    }

    /// Reads a file that a line names.
    fn file(&self, line: usize, folder: &Path, name: &str) -> Result<File, ManifestError> {
        if paths::is_remote(name) {
            return Err(self
                .reading
                .wrong(line, format!("{name:?} is not on this computer; download it first")));
        }
        let path = self.absolute(folder, name);
        documents::read(&path).map(|documents| (path, documents))
    }

    fn absolute(&self, folder: &Path, name: &str) -> PathBuf {
        paths::absolute(&self.root.join(folder), name).into()
    }

    /// The project of an item of `include`.
    fn included(&mut self, item: &Node, folder: &Path) -> Result<Node, ManifestError> {
        let names =
            self.reading.located(texts(item.get("path").unwrap_or(item), "the path of an include"))?;
        let mut includes = self.includes.clone();
        includes.push(names.iter().map(|name| self.absolute(folder, name)).collect());
        check_chain(&includes, "include: files include each other")
            .map_err(|why| self.reading.wrong(item.line, why))?;
        let files = names.iter().map(|name| self.file(item.line, folder, name)).collect::<Result<_, _>>()?;
        let of_file = names.first().and_then(|name| Path::new(name).parent());
        let own = item.text_of("project_directory").map(Path::new).or(of_file).unwrap_or(Path::new(""));
        let own = clean(&folder.join(own));
        let env_files = listed(item, "env_file")
            .into_iter()
            .map(|name| Ok(self.absolute(folder, text(name, "env_file")?)));
        let env_files: Vec<PathBuf> = self.reading.located(env_files.collect())?;
        self.reading
            .count(item.line, self.variables.iter().map(|(name, value)| name.len() + value.len()).sum())?;
        let mut variables = self.variables.clone();
        add_variables(&mut variables, &env_files, &self.root.join(&own), self.reading)?;
        let mut inner = Assembler {
            root: self.root,
            variables: &variables,
            reading: self.reading,
            includes,
            documents: self.documents,
            libraries: HashMap::new(),
        };
        let mut project = inner.project(files, &own)?;
        self.documents = inner.documents;
        // Existing applications may have their name from an included file of the same folder.
        project.retain(|entry| !entry.key.starts_with("x-") && (entry.key != "name" || own == folder));
        Ok(project)
    }

    fn extend_all(
        &mut self,
        document: &mut Node,
        discarded: Discarded,
        is_partial: bool,
    ) -> Result<(), ManifestError> {
        if document.section("services").iter().any(|service| service.node.get("extends").is_some()) {
            let library = Library::of(document, discarded, is_partial);
            for service in document.section_mut("services") {
                service.node = self.extended(&service.key, service.node.take(), &library, vec![])?;
            }
        }
        Ok(())
    }

    /// A service of `library` with what it takes over from others.
    fn extended(
        &mut self,
        name: &str,
        mut service: Node,
        library: &Library,
        mut chain: Vec<(usize, String)>,
    ) -> Result<Node, ManifestError> {
        let Some(extends) = service.remove("extends") else { return Ok(service) };
        let other =
            self.reading.located(text(extends.get("service").unwrap_or(&extends), "extends.service"))?;
        chain.push((extends.line, other.to_owned()));
        check_chain(&chain, "extends: services extend each other")
            .map_err(|why| self.reading.wrong(extends.line, why))?;
        let file = extends.get("file").map(|file| self.library(file)).transpose()?;
        let source = file.as_deref().unwrap_or(library);
        let Some(base) = source.services.get(other) else {
            if !source.is_partial {
                let file = extends.text_of("file").unwrap_or("the file");
                return Err(self
                    .reading
                    .wrong(extends.line, format!("extends: {file} has no service {other:?}")));
            }
            service.set("extends", extends);
            return Ok(service);
        };
        self.reading.count(extends.line, base.size())?;
        let mut base = self.extended(other, base.clone(), source, chain)?;
        library.discarded.apply(&mut base, &["services", name]);
        Ok(merge(base, service, &["services", name]))
    }

    /// The services of the file that `extends` names.
    fn library(&mut self, file: &Node) -> Result<Rc<Library>, ManifestError> {
        let name = self.reading.located(text(file, "extends.file"))?;
        if let Some(known) = self.libraries.get(name) {
            return Ok(Rc::clone(known));
        }
        let (path, documents) = self.file(file.line, Path::new(""), name)?;
        let folder = clean(&Path::new(name).join(".."));
        let (mut all, mut discarded) = (Node::new(file.line, Value::Null), Discarded::default());
        for mut document in documents {
            discarded = self.prepare(&mut document, &path, &folder)?;
            discarded.apply(&mut all, &[]);
            all = merge(all, document, &[]);
        }
        let library = Rc::new(Library::of(&all, discarded, false));
        self.libraries.insert(name.to_owned(), Rc::clone(&library));
        Ok(library)
    }

    /// Gives the names without a value in `environment` the values of the project's variables.
    fn inherit(&mut self, service: &mut Node) -> Result<(), ManifestError> {
        let Some(environment) = service.get_mut("environment") else { return Ok(()) };
        for item in environment.items_mut() {
            if let Some((name, value)) = item.as_text().and_then(|name| self.variables.get_key_value(name)) {
                self.reading.count(item.line, value.len())?;
                item.value = Value::Text(format!("{name}={value}"));
            }
        }
        // For a map, Docker does not use the variables of an included project.
        for entry in environment.entries_mut().iter_mut().filter(|entry| entry.node.value == Value::Null) {
            if let Some(value) = self.variables.get(&entry.key).filter(|_| self.includes.is_empty()) {
                self.reading.count(entry.line, value.len())?;
                entry.node = Node::of_text(entry.line, value);
            }
        }
        Ok(())
    }

    /// Gives the secrets and configs that name a variable its value as their `content`.
    fn fill_contents(&mut self, document: &mut Node) -> Result<(), ManifestError> {
        for kind in ["secrets", "configs"] {
            for Entry { line, node, .. } in document.section_mut(kind) {
                if let Some(value) = node.text_of("environment").and_then(|name| self.variables.get(name)) {
                    self.reading.count(*line, value.len())?;
                    node.set("content", Node::of_text(*line, value));
                }
            }
        }
        Ok(())
    }
}

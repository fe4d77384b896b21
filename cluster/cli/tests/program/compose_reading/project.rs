//! A compose project in a temporary folder, made from one text.
//!
//! The text begins with command lines: `$ [cd FOLDER] [NAME=VALUE]... [OPTION]... [-- SERVICE...]`. A line
//! that ends with `! PART` must be refused, by Blixard with a message that contains `PART`. Each file follows
//! a line `>>> PATH`. The file `stdin` is the standard input.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::code_out_err;

pub struct Project {
    pub command_lines: Vec<String>,
    temporary: tempfile::TempDir,
}

impl Project {
    pub fn new(text: &str) -> Self {
        let mut parts = text.split(">>> ");
        let command_lines: Vec<_> = parts.next().unwrap().lines().map(str::to_owned).collect();
        assert!(!command_lines.is_empty() && command_lines.iter().all(|line| line.starts_with('$')));
        let project = Self { command_lines, temporary: tempfile::tempdir().unwrap() };
        for (name, content) in
            [("stdin", "")].into_iter().chain(parts.map(|file| file.split_once('\n').unwrap()))
        {
            project.write(name, content);
        }
        project
    }

    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.folder().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn folder(&self) -> PathBuf {
        self.temporary.path().join("My_Shop")
    }

    /// Runs `blixard compose config` with these options.
    pub fn blixard(&self, line: &str, options: &[&str]) -> (i32, String, String) {
        self.config(Path::new(env!("CARGO_BIN_EXE_blixard")), &["compose"], line, options)
    }

    /// Runs `config`. The program has an empty home folder, and can reach neither an engine nor a node.
    pub fn config(
        &self,
        program: &Path,
        first: &[&str],
        line: &str,
        options: &[&str],
    ) -> (i32, String, String) {
        let home = self.temporary.path().join("home");
        fs::create_dir_all(&home).unwrap();
        let mut command = Command::new(program);
        command.env_clear().env("HOME", &home).env("BLIXARD_HOST", home.join("none.sock"));
        command.env("DOCKER_HOST", format!("unix://{}/none.sock", home.display()));
        let mut words = line.split_whitespace().skip(1).peekable();
        let below = words.next_if_eq(&"cd").and_then(|_| words.next());
        command.current_dir(self.folder().join(below.unwrap_or_default()));
        while let Some(variable) = words.next_if(|word| word.contains('=')) {
            command.envs(variable.split_once('='));
        }
        command.args(first).args(words.by_ref().take_while(|word| *word != "--"));
        command.arg("config").args(options).args(words);
        code_out_err(&command.stdin(File::open(self.folder().join("stdin")).unwrap()).output().unwrap())
    }
}

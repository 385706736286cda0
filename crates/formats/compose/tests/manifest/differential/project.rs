//! A generated project: its files, and the command line and environment that select it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gantry_compose::{Invocation, MemoryFiles};
use serde_json::Value;

/// Paths are relative to the project directory.
#[derive(Debug, Clone, Default)]
pub struct Project {
    /// The lines of each top-level mapping of each manifest. `FILE#2` is the second document of `FILE`.
    manifests: BTreeMap<String, BTreeMap<String, Vec<String>>>,
    files: BTreeMap<String, String>,
    /// The name of the project directory, if it is not `shop`.
    pub directory: Option<&'static str>,
    /// Its working directory is relative too.
    pub invocation: Invocation,
    /// The project without its null or empty value. If only Gantry loads that value, the two must mean the same.
    pub without_blank: Option<Box<Self>>,
}

impl Project {
    /// Adds an entry to a top-level mapping or list.
    pub fn add(&mut self, manifest: &str, section: &str, entry: &str) {
        let sections = self.manifests.entry(manifest.to_string()).or_default();
        let lines = sections.entry(section.to_string()).or_default();
        let entry = format!("  {}\n", entry.replace('\n', "\n  "));
        if !lines.contains(&entry) {
            lines.push(entry);
        }
    }

    /// Sets the content of a file. For a manifest, it precedes the entries.
    pub fn write(&mut self, path: &str, content: &str) {
        self.files.insert(path.to_string(), content.to_string());
    }

    pub fn set(&mut self, variable: &str, value: &str) {
        let environment = &mut self.invocation.environment;
        environment.insert(variable.to_string(), value.to_string());
    }

    /// Combines projects that have the same invocation and no conflicting names.
    pub fn union(projects: &[Self]) -> Self {
        let mut union = projects[0].clone();
        for project in &projects[1..] {
            union.files.extend(project.files.clone());
            for (manifest, sections) in &project.manifests {
                for (section, entries) in sections {
                    let all = union.manifests.entry(manifest.clone()).or_default();
                    let all = all.entry(section.clone()).or_default();
                    let new: Vec<_> = entries.iter().filter(|entry| !all.contains(entry)).cloned().collect();
                    all.extend(new);
                }
            }
        }
        union
    }

    fn texts(&self) -> BTreeMap<&str, String> {
        let mut texts: BTreeMap<_, _> = self
            .files
            .iter()
            .map(|(path, text)| (path.as_str(), text.clone()))
            .collect();
        for (manifest, sections) in &self.manifests {
            let (path, separator) = manifest
                .split_once('#')
                .map_or((manifest.as_str(), ""), |(path, _)| (path, "---\n"));
            let text = texts.entry(path).or_default();
            *text += separator;
            for (section, entries) in sections {
                *text += &format!("{section}:\n{}", entries.concat());
            }
        }
        texts
    }

    /// Returns the files and the invocation for a project directory below `root`.
    pub fn locate(&self, root: &Path) -> (MemoryFiles, Invocation) {
        let directory = root.join(self.directory.unwrap_or("shop"));
        let texts = self.texts().into_iter();
        let files = texts.map(|(path, text)| (directory.join(path), text.into_bytes()));
        let files = MemoryFiles(files.collect());
        let mut invocation = self.invocation.clone();
        invocation.working_dir = directory.join(&invocation.working_dir).components().collect();
        let working_dir = invocation.working_dir.display().to_string();
        invocation.environment.insert("PWD".to_string(), working_dir);
        let home = root.join("home").display().to_string();
        invocation.environment.insert("HOME".to_string(), home);
        (files, invocation)
    }

    fn arguments(&self) -> Vec<String> {
        let invocation = &self.invocation;
        let path = |option: &str, path: &PathBuf| format!("--{option}={}", path.display());
        let mut arguments: Vec<_> = invocation.files.iter().map(|file| path("file", file)).collect();
        arguments.extend(invocation.env_files.iter().map(|file| path("env-file", file)));
        arguments.extend(
            invocation
                .project_directory
                .iter()
                .map(|dir| path("project-directory", dir)),
        );
        arguments.extend(
            invocation
                .project_name
                .iter()
                .map(|name| format!("--project-name={name}")),
        );
        arguments.extend(invocation.profiles.iter().map(|name| format!("--profile={name}")));
        arguments.extend(["config".to_string(), "--format=json".to_string()]);
        arguments.extend(invocation.services.clone());
        arguments
    }

    /// Writes the project below `root` and returns Docker Compose's model, or its error message.
    pub fn run_compose(&self, root: &Path) -> Result<Value, String> {
        let (files, invocation) = self.locate(root);
        for (path, content) in &files.0 {
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            std::fs::write(path, content).expect("written");
        }
        std::fs::create_dir_all(&invocation.working_dir).expect("created");
        let output = Command::new("docker-compose")
            .args(self.arguments())
            .current_dir(&invocation.working_dir)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .envs(&invocation.environment)
            .stdin(Stdio::null())
            .output()
            .expect("docker-compose runs");
        std::fs::remove_dir_all(root.join(self.directory.unwrap_or("shop"))).expect("removed");
        let stderr = String::from_utf8_lossy(&output.stderr);
        let errors: Vec<_> = stderr.lines().filter(|line| !line.contains("level=warning")).collect();
        match output.status.code() {
            Some(0) => Ok(serde_json::from_slice(&output.stdout).expect("JSON output")),
            Some(1) => Err(errors.join("\n")),
            _ => panic!("docker-compose failed with {}: {stderr}\n{self}", output.status),
        }
    }
}

impl fmt::Display for Project {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let directory = Path::new(self.directory.unwrap_or("shop"));
        write!(
            formatter,
            "$ cd '{}' &&",
            directory.join(&self.invocation.working_dir).display()
        )?;
        for (name, value) in &self.invocation.environment {
            write!(formatter, " {name}='{value}'")?;
        }
        writeln!(formatter, " docker-compose {}", self.arguments().join(" "))?;
        for (path, text) in self.texts() {
            writeln!(formatter, "==> {path}\n{}", text.trim_end())?;
        }
        Ok(())
    }
}

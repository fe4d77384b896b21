//! Finds services that would talk through a Unix socket in common files. A socket works only within one VM.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use crate::wanted::ComposeService;

/// Folders of common servers that hold only their sockets.
const FOLDERS: [&str; 5] = ["/run/postgresql", "/run/mysqld", "/run/redis", "/run/php", "/run/php-fpm"];

/// Refuses the services for which the file shows that. Their configuration files are not read.
pub fn refuse(services: &mut [ComposeService]) {
    let mut users: HashMap<String, HashSet<String>> = HashMap::new();
    for service in &*services {
        for (source, _) in sources(service) {
            users.entry(source.clone()).or_default().insert(service.name.clone());
        }
    }
    for service in services {
        let has_socket = |(source, path): &(&String, &String)| {
            let Some(users) = users.get(*source).filter(|users| users.len() > 1) else { return false };
            // A server may name a socket beside its data, which another service only backs up.
            let is_client = service.after.iter().any(|after| users.contains(&after.service));
            FOLDERS.contains(&path.trim_start_matches("/var")) || (is_client && names_socket(service, path))
        };
        let Some((_, path)) = sources(service).find(has_socket) else { continue };
        let text = format!(
            "services.{}: a Unix socket in {path} cannot connect two VMs; use TCP with the name of the \
             service, and leave out this mount",
            service.name
        );
        service.refusals.push((service.line, text));
    }
}

/// Each volume or local path of a service, with its path in the guest.
fn sources(service: &ComposeService) -> impl Iterator<Item = (&String, &String)> {
    let volumes = service.attachments.mounts.iter().map(|mount| (&mount.volume, &mount.path));
    volumes.chain(service.files.iter().map(|files| (&files.from, &files.to)))
}

/// Whether a variable names a socket directly in this folder.
fn names_socket(service: &ComposeService, folder: &str) -> bool {
    let words = service.spec.env.values().flat_map(|value| value.split([' ', ':', '=', '?', '&', '(', ')']));
    words.map(Path::new).any(|path| {
        path.parent() == Some(Path::new(folder)) && path.extension().is_some_and(|end| end == "sock")
    })
}

//! Backs up and restores one file, for `bench/backup.sh`. The key is `RESTIC_PASSWORD`.
//!
//! `one_disk save FOLDER FILE` saves it, and `one_disk restore FOLDER FILE` restores the newest backup.

use std::error::Error;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use blixard_backup::{Disk, NewBackup, Progress, Repository, Store};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, action, folder, file] = arguments.as_slice() else {
        return Err("usage: one_disk save|restore FOLDER FILE".into());
    };
    let (store, key) = (Store::folder(Path::new(folder))?, std::env::var("RESTIC_PASSWORD")?);
    let repository = Repository::create(&store, &key)?;
    match action.as_str() {
        "save" => {
            let disks = vec![Disk { name: "data".into(), file: File::open(file)?, changed: None }];
            let new = NewBackup {
                time: SystemTime::now(),
                subject: file.clone(),
                tags: [].into(),
                description: vec![],
                disks,
                base: None,
            };
            repository.save(new, &Arc::default())?;
        }
        "restore" => {
            let newest = repository.list()?.pop().ok_or("the repository has no backup")?;
            repository.restore(newest.id, "data", &File::create(file)?, &Progress::default())?;
        }
        _ => return Err("the action is save or restore".into()),
    }
    Ok(())
}

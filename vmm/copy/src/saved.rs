//! The arguments with which init's program shows the files of saved disks, instead of those of its guest.

use crate::program::NAME;

/// One step. Each runs in a stream of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Attach the disk that standard input and output lead to, under this number. It ends only with a
    /// failure.
    Attach(usize),
    /// Mount the disks when they are attached. All later operations on files see only them.
    Show(Tree),
}

/// How the disks were mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tree {
    /// How many there are.
    pub disks: usize,
    /// The first disk has the changes to the guest's image. Otherwise it is a plain volume.
    pub is_over_image: bool,
    /// The path that will be read. It must not lead into a mount that was not saved.
    pub wanted: String,
    /// The path in the VM, the number of the disk if it was saved, and the path on that disk.
    pub mounts: Vec<(String, Option<usize>, String)>,
}

const ATTACH: &str = "attach-saved";
const SHOW: &str = "show-saved";

impl Step {
    /// The name of the program, and its arguments.
    pub fn to_args(&self) -> Vec<String> {
        match self {
            Self::Attach(number) => vec![NAME.into(), ATTACH.into(), number.to_string()],
            Self::Show(Tree { disks, is_over_image, wanted, mounts }) => {
                let first =
                    [NAME.into(), SHOW.into(), disks.to_string(), is_over_image.to_string(), wanted.clone()];
                let words = |(path, disk, subpath): (String, Option<usize>, String)| {
                    [path, disk.map(|it| it.to_string()).unwrap_or_default(), subpath]
                };
                first.into_iter().chain(mounts.iter().cloned().flat_map(words)).collect()
            }
        }
    }

    /// The step with these arguments.
    pub fn from_args(args: &[String]) -> Option<Self> {
        match args {
            [_, word, number] if word == ATTACH => number.parse().ok().map(Self::Attach),
            [_, word, disks, is_over_image, wanted, rest @ ..] if word == SHOW => {
                let mount =
                    |[path, disk, subpath]: &[String; 3]| (path.clone(), disk.parse().ok(), subpath.clone());
                Some(Self::Show(Tree {
                    disks: disks.parse().ok()?,
                    is_over_image: is_over_image.parse().ok()?,
                    wanted: wanted.clone(),
                    mounts: rest.as_chunks().0.iter().map(mount).collect(),
                }))
            }
            _ => None,
        }
    }
}

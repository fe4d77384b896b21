//! Resolves compose files into one model, as Docker Compose does. This stage knows nothing about VMs.
//!
//! `inputs` finds the files and variables. `assemble` interpolates each document, follows its `include` and
//! `extends`, and merges it with the earlier ones. `project` applies profiles and env files, and `printed`
//! gives the result the form of `docker compose config`.

mod assemble;
mod dotenv;
pub mod inputs;
mod interpolate;
mod long_form;
mod merge;
pub(crate) mod paths;
mod printed;
pub mod project;
mod reading;
mod scalars;
pub(crate) mod short_form;
mod tags;
mod types;
pub(crate) mod upgrade;
pub mod variables;
mod words;

//! The agent: the privileged process that runs the VMs of a host.
//!
//! ```text
//!            plan                                   report
//! node ───────────────► server ──► host ◄────────── server ───► node
//!                                  │  ▲
//!                       reconcile: which VMs have steps
//!                                  │  │ what is there now
//!                                  ▼  │
//!            steps (pure) ──► execute one step ──► ledger before and after
//!                                  │
//!       store   disk   cgroup  jail  netd  vmm_link ◄── VMM exits and events
//! ```
//!
//! * [`config`]: the settings; `uid_range`: the user ids that the host has reserved for VMs
//! * [`server`]: checks the caller, stores the plan, returns the report
//! * `permits`: limits how many requests may wait for VMs
//! * [`plan_check`]: whether a plan can be accepted; [`plan_file`], [`plan_journal`]: the plan on disk
//! * `storage_check`: whether the host can use the storages of its plan
//! * [`host`]: the state that all threads share, with the lists of snapshots, volumes and kept disks
//! * [`vm`]: its part for one VM, with the report about it; [`reason`]: why a VM is in its phase
//! * [`reconcile`]: the loop that hands VMs with work to worker threads, and its timers
//! * `host_check`: checks networks, nics and stored data that belong to no single VM
//! * [`damage`]: has networks and nics repaired as soon as another program has damaged them
//! * [`steps`], `volume_steps`, [`record`]: pure functions that derive steps from desired, recorded and
//!   observed state
//! * `execute`: carries out one step; [`failure`]: why it failed; `exit`: records how a VMM ended
//! * `ledger`, [`durable`]: files that survive a crash of this process and a power loss
//! * [`lease`], [`freezer`]: freeze VMs that may run elsewhere when the lease ends
//! * [`lease_file`], [`lease_lock`], [`terms`]: the files that they share with the guard
//! * [`guard`]: freezes them too, in a separate process, in case this one is dead or stopped at that moment
//! * `shutdown`: stops all VMs in good order when the host shuts down
//! * [`observe`]: what exists on the host when the agent starts
//! * [`vmm_link`], [`vmm_watch`]: the control connection to each VMM, and its events
//! * `vmm_call`, `guest_stream`: single requests to a VMM; streams to guests and consoles
//! * `vmm_query`: runs the VMM's program to learn what the host can do
//! * `guest_text`: makes texts of guests safe for logs and reports
//! * `vmm_stats`: the metrics of a VMM; [`usage`]: what the kernel counts for all VMs
//! * `saved`: the memory of suspended VMs; [`sleep`]: finds idle VMs and wakes them
//! * `moves`: the disks and files of moves between hosts
//! * `moving`: the life cycle of VMs that move between hosts; [`cpu`]: the processor features of the host
//! * `snapshot`: snapshots of running VMs, from which forks continue
//! * [`template`]: warm starts; `shape`: which VMs share a template; `template_files`: its files
//! * [`spare_thread`]: prepares disks and VMMs for the next starts; `spare_vmms`: how a VM gets such a VMM
//! * [`launch`], [`jail`], [`cgroup`], [`process`]: how a VMM is started, confined and ended
//! * [`guest_init`]: the init with which guests boot
//! * `oversized`: ends VMMs whose logs or exit records are too large
//! * `store`, [`disk`], `copy`, `holes`: images and other content; the disks of VMs and volumes
//! * `named`: named volumes, which outlive their VMs; `vm_disks`: which disks a VM has
//! * `tracking`: which segments of a volume have changed since a backup; `histories`: stores that
//! * [`share`]: serves folders of the host and shared volumes with `blixard-fs`
//! * [`passthrough`]: PCI devices of the host that VMs get
//! * [`content_check`]: finds content that the disk has damaged
//! * `kept`: kept disks, whose VMs have left this host
//! * [`doctor`]: checks whether the host can run VMs
//! * [`upgrade`]: reads what earlier releases have stored
//! * [`privileges`]: the capabilities that this process keeps
//! * [`system`], `processors`: clocks and facts about the host; [`error`]: errors as text

pub mod cgroup;
pub mod config;
pub mod content_check;
pub mod cpu;
pub mod damage;
pub mod disk;
pub mod doctor;
pub mod durable;
pub mod error;
mod execute;
pub mod failure;
pub mod file_lock;
pub mod freezer;
pub mod guard;
pub mod guest_init;
pub mod host;
pub mod jail;
pub mod launch;
pub mod lease;
pub mod lease_file;
pub mod lease_lock;
pub mod observe;
pub mod passthrough;
pub mod plan_check;
pub mod plan_file;
pub mod plan_journal;
pub mod privileges;
pub mod process;
pub mod reason;
pub mod reconcile;
pub mod record;
pub mod server;
pub mod share;
pub mod sleep;
pub mod spare_thread;
pub mod steps;
pub mod system;
pub mod template;
pub mod terms;
pub mod upgrade;
pub mod usage;
pub mod vm;
pub mod vmm_link;
pub mod vmm_watch;

mod copy;
mod copy_files;
mod exit;
mod guest_stream;
mod guest_text;
mod histories;
mod holes;
mod host_check;
mod host_memory;
mod kept;
mod ledger;
mod moves;
mod moving;
mod named;
mod oversized;
mod periods;
mod permits;
mod processors;
mod saved;
mod shape;
mod shutdown;
mod snapshot;
mod spare_vmms;
mod standby;
mod storage_check;
mod store;
mod template_files;
mod tracking;
mod uid_range;
mod vm_disks;
mod vmm_call;
mod vmm_query;
mod vmm_stats;
mod volume_steps;

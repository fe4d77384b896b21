//! The types of the fields of a compose file. YAML and variables give only texts.

/// What the text of a field stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Type {
    Text,
    /// The value of a name that the user chooses, such as that of a variable.
    Setting,
    /// A truth value for which false is the same as no value.
    Flag,
    Truth,
    /// A number for which 0 is the same as no value.
    Amount,
    Number,
    Bytes,
    Duration,
    /// The permissions of a file.
    Mode,
}

/// Fields whose names the user chooses. Each may also be a list of `NAME=VALUE`.
pub const SETTINGS: [&str; 9] = [
    "environment",
    "labels",
    "annotations",
    "sysctls",
    "args",
    "additional_contexts",
    "driver_opts",
    "options",
    "storage_opt",
];

/// The type of the value that these names lead to. Lists have no part in a path.
pub fn of(path: &[&str]) -> Type {
    match path {
        ["services", _, "depends_on" | "networks", _, field] => match *field {
            "required" => Type::Truth,
            "restart" => Type::Flag,
            "priority" | "gw_priority" => Type::Amount,
            _ => Type::Text,
        },
        [_, _, .., parent, _] if SETTINGS.contains(parent) => Type::Setting,
        [_, _, .., "ulimits", _] | [_, _, "ports", "target"] => Type::Amount,
        [_, _, .., "secrets" | "configs" | "tmpfs", "mode"] => Type::Mode,
        [_, _, .., field] => of_field(field),
        _ => Type::Text,
    }
}

fn of_field(name: &str) -> Type {
    match name {
        "tty" | "stdin_open" | "privileged" | "read_only" | "oom_kill_disable" | "use_api_socket" => {
            Type::Flag
        }
        "external" | "internal" | "attachable" | "disable" | "nocopy" | "no_cache" | "pull" => Type::Flag,
        "init" | "attach" | "enable_ipv4" | "enable_ipv6" | "create_host_path" => Type::Truth,
        "cpus" | "pids" | "pids_limit" | "oom_score_adj" | "soft" | "hard" | "weight" => Type::Amount,
        "max_failure_ratio" | "max_replicas_per_node" => Type::Amount,
        _ if name.starts_with("cpu_") => Type::Amount,
        "scale" | "replicas" | "retries" | "max_attempts" | "parallelism" | "count" => Type::Number,
        "mem_limit" | "mem_reservation" | "memswap_limit" | "mem_swappiness" => Type::Bytes,
        "shm_size" | "memory" | "size" | "rate" => Type::Bytes,
        "interval" | "timeout" | "start_period" | "start_interval" | "stop_grace_period" => Type::Duration,
        "delay" | "window" | "monitor" => Type::Duration,
        _ => Type::Text,
    }
}

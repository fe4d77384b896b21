//! Generates valid compose projects with overrides, includes, extended services and env files.

use std::cell::Cell;

use serde_json::json;

const NAMES: [&str; 7] = ["A", "B", "C", "long_1", "EMPTY", "OUTER", "UNSET"];
const SCALARS: &str =
    "1 022 0x1F 1.50 1e3 1_000 -0.5 12345678.9 True no ~ null 2024-02-03 12:30 1.2.3 '' a#b";

/// A project in the form that `Project::new` reads.
pub fn project(seed: u64) -> String {
    let random = Random(Cell::new(seed));
    let options =
        random.pick(&["", "", "--profile x", "--env-file a.env --env-file b.env", "-p other", "-- s3"]);
    let mut text = format!("$ OUTER=outer EMPTY= {options}\n");
    for file in [".env", "a.env", "b.env", "sub/.env", "sub/a.env", "sub/b.env"] {
        text += &format!(">>> {file}\n{}", random.env_file());
    }
    let service =
        |name: &str, own: &str| format!("  {name}:\n    image: i\n    {own}\n{}", random.fields(name));
    let of_file = "extends: {file: sub/base.yaml, service: base}";
    let parts = [
        ">>> sub/base.yaml\nservices:\n",
        &service("root", ""),
        &service("base", "extends: root"),
        ">>> sub/more.yaml\nservices:\n",
        &service("more", random.pick(&["", "extends: {file: base.yaml, service: root}"])),
        ">>> compose.yaml\ninclude: [sub/more.yaml]\nx-common: &common\n    user: u\n",
        "    environment: {A: common}\nservices:\n  db: {image: i}\n  cache: {image: i}\n",
        &service("s1", random.pick(&["", "<<: *common"])),
        &service("s2", random.pick(&["extends: s1", of_file])),
        &service("s3", random.pick(&["extends: {service: s2}", "profiles: [x]"])),
    ];
    text += &parts.concat();
    for start in ["---", ">>> compose.override.yaml"] {
        text += &format!("{start}\nservices:\n  db: {{}}\n");
        text.extend(random.some(&["s1", "s2", "s3", "more"]).iter().map(|name| service(name, "")));
    }
    text
}

struct Random(Cell<u64>);

impl Random {
    fn below(&self, end: usize) -> usize {
        self.0.set(
            self.0.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407),
        );
        usize::try_from(self.0.get() >> 33).unwrap() % end
    }

    fn pick<'a>(&self, all: &[&'a str]) -> &'a str {
        all[self.below(all.len())]
    }

    fn some<'a>(&self, all: &[&'a str]) -> Vec<&'a str> {
        all.iter().copied().filter(|_| self.below(2) == 0).collect()
    }

    /// A text of variables and these pieces.
    fn template(&self, pieces: &[&str]) -> String {
        let part = |_| match self.below(9) {
            0 => format!("${}", self.pick(&NAMES)),
            1 => format!("${{{}}}", self.pick(&NAMES)),
            2 => {
                let operator = self.pick(&["-", ":-", "+", ":+"]);
                format!("${{{}{operator}{}}}", self.pick(&NAMES), self.template(&["d", "a-b", "?", "{x}"]))
            }
            3 => self.pick(&["$$", "$$A", "$1", "$.", "${OUTER:?set}", "${EMPTY?set}"]).to_owned(),
            _ => self.pick(pieces).to_owned(),
        };
        (0..self.below(5)).map(part).collect()
    }

    fn env_file(&self) -> String {
        let end = self.pick(&["\n", "\n", "\r\n"]);
        let line = |_| {
            let value = match self.below(7) {
                0 => return format!("{}{end}", self.pick(&["", "# it's", "  #A=1", "OUTER", "B", "UNSET"])),
                1 | 2 => self.template(&["a", " b", "#", " #", "x'", "x\"", "\\n", "=", ":", "ä", "\t"]),
                3 => format!("'{}'", self.template(&["a", " #", "\"", "\\'", "\\n", "\\\\", end])),
                _ => {
                    let pieces = [" #", "'", "\\\"", "\\n", "\\t", "\\\\", "\\$A", "\\q", "\\0101", "ä", end];
                    format!("\"{}\"", self.template(&pieces))
                }
            };
            let start = self.pick(&["", "", "  ", "export "]);
            let name = self.pick(&["A", "B", "C", "long_1", "OUTER", "d.e-f", "G", "H"]);
            let (sign, comment) = (self.pick(&["=", "=", " = ", ": "]), self.pick(&["", " ", " # \"it's\""]));
            format!("{start}{name}{sign}{value}{comment}{end}")
        };
        self.pick(&["", "\u{feff}"]).to_owned() + &(0..8).map(line).collect::<String>()
    }

    fn list(&self, items: &[impl AsRef<str>]) -> String {
        let items: Vec<&str> = items.iter().map(AsRef::as_ref).collect();
        match self.below(3) {
            0 if !items.is_empty() => format!("\n      - {}", items.join("\n      - ")),
            1 => format!("[\n    {}\n    ]", items.join(",\n    ")),
            _ => format!("[{}]", items.join(", ")),
        }
    }

    fn variables(&self) -> String {
        let text = || self.template(&["a", " ", " #", "'", "\"", "=", ": ", "\n", "\\", "ä"]);
        let item = |name: &str| match self.below(4) {
            0 => name.to_owned(),
            _ => json!(format!("{name}={}", text())).to_string(),
        };
        let entry = |name: &str| match self.below(6) {
            0 => format!("{name}: {}", self.pick(&["null", "!reset null"])),
            1 | 2 => format!("{name}: {}", self.pick(&SCALARS.split(' ').collect::<Vec<_>>())),
            _ => format!("{name}: {}", json!(text())),
        };
        let names = self.some(&NAMES).into_iter();
        match self.below(2) {
            0 => self.list(&names.map(item).collect::<Vec<_>>()),
            _ => format!("{{{}}}", names.map(entry).collect::<Vec<_>>().join(", ")),
        }
    }

    fn command(&self) -> String {
        let pieces = [
            " ",
            " ",
            " a",
            "b",
            "\t",
            "\n",
            "#c",
            "'d \" \\e'",
            "\"f ' \\\" \\g\"",
            "''",
            "\\ ",
            "\\n",
            "$OUTER",
            "$$(h i)",
            "`j k`",
            " && l",
            " 2>m",
            "\"(n;)\"",
        ];
        let words: Vec<_> =
            ["run"].into_iter().chain((0..self.below(8)).map(|_| self.pick(&pieces))).collect();
        if self.below(4) == 0 { json!(words) } else { json!(words.concat()) }.to_string()
    }

    fn fields(&self, service: &str) -> String {
        let one = |forms: &str| self.pick(&forms.split(" | ").collect::<Vec<_>>()).to_owned();
        let some = |items: &str| self.list(&self.some(&items.split(" | ").collect::<Vec<_>>()));
        // A port of the host leads to one service, so only services that none extends have such ports.
        let ports = match service {
            "more" => "80 | '81:81' | 127.0.0.1:82:80 | 53:53/udp | 98-101:98-101",
            "s3" => "80 | '91:81' | {target: 81, published: '91'} | '[fd00::1]:92:80' | 200-209:80",
            _ => "80 | 127.0.0.1::80 | 53/udp | 98-101 | {target: 83}",
        };
        let fields = [
            ("environment", self.variables()),
            ("command", self.command()),
            ("entrypoint", self.command()),
            ("env_file", some("b.env | {path: a.env} | {path: none.env, required: false}")),
            ("ports", some(ports)),
            ("volumes", one("[./a.env:/a:ro] | [./b:/a, /cc] | [{type: tmpfs, target: /cc}]")),
            ("labels", one("[a=1, b] | {a: 2.0, c: $OUTER} | {b: !reset null}")),
            ("depends_on", one("[db] | [cache, db] | {db: {condition: service_healthy, restart: true}}")),
            ("healthcheck", one("{test: a b, retries: 2} | {test: [CMD, c]} | {interval: 90s}")),
            ("ulimits", one("{nofile: 2048} | {nofile: {soft: 10, hard: 20}} | {nproc: 99}")),
            ("extra_hosts", one("[a=192.0.2.1] | {b: 192.0.2.2} | ['c:192.0.2.3', a=192.0.2.1]")),
            ("dns", one("192.0.2.1 | [192.0.2.2, 192.0.2.1] | ['$EMPTY']")),
            ("logging", one("{driver: local, options: {a: 1}} | {driver: json-file} | {options: {b: c}}")),
            ("cap_drop", some("CHOWN | KILL")),
            ("user", one("a | '1000:1000' | ${UNSET:-b}")),
            ("mem_limit", one("1.5g | 512M | '1073741824'")),
        ];
        let line = |(name, value): (&str, String)| match self.below(14) {
            0 => format!("    {name}: !reset null\n"),
            // Docker does not look for tags below `!override`.
            1 if !value.contains("!reset") => format!("    {name}: !override {value}\n"),
            // Docker loses an item that repeats one which a chain of `extends` has replaced. So at most two
            // services of a chain merge these fields.
            _ if matches!((service, name), ("base" | "s3", "environment" | "labels" | "volumes")) => {
                String::new()
            }
            2..9 => format!("    {name}: {value}\n"),
            _ => String::new(),
        };
        fields.map(line).concat()
    }
}

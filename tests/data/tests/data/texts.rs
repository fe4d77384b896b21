//! Files from any editor, empty files, and long texts.

use serde_json::json;

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[
    case!(1, files_from_windows_have_the_same_content),
    case!(1, an_empty_file_removes_nothing),
    case!(1, labels_and_selectors_have_one_limit_and_break_no_table),
    case!(1, a_refusal_at_a_limit_names_it),
];

fn files_from_windows_have_the_same_content(c: &Cluster) {
    let marked = |text: &str| format!("\u{feff}{text}").into_bytes();
    let utf16 =
        |text: &str| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let policy = "// Müller\r\nforbid (principal, action == Action::\"vm:exec\", resource);\r\n";
    let (user_data, key) = ("#cloud-config\r\nhostname: grün\r\n", "ssh-ed25519 AAAAC3 me@here");
    for name in ["marked", "wide"] {
        let form = |text: &str| if name == "wide" { utf16(text) } else { marked(text) };
        c.write("shell.cedar", form(policy));
        c.write("user.yaml", form(user_data));
        c.write("key.pub", form(&format!("{key}\r\n")));
        c.write("app.env", form("# Shop\r\nTITLE=grün\r\n"));
        c.write("node.toml", form("# Host\r\nelection-timeout = 500\r\n"));
        c.good("blixard policy put shell.cedar; blixard-node --config node.toml --check-config");
        assert_eq!(c.get("policies/shell")["text"], policy);
        c.good(format!(
            "blixard create --pull never -m 64M --name {name} --user-data user.yaml --ssh-key key.pub \
             --env-file app.env img"
        ));
        let spec = &c.vm(name)["spec"];
        assert_eq!(spec["env"]["TITLE"], "grün");
        for text in [user_data.to_owned(), format!("{key}\n")] {
            assert!(spec.to_string().contains(&json!(text).to_string()), "{spec}");
        }
    }
    c.write("shell.cedar", b"\n// M\xfcller\n");
    c.fails("blixard policy put shell.cedar", "line 2 is not UTF-8");
    c.write("node.toml", b"\n# M\xfcller\n");
    c.fails("blixard-node --config node.toml --check-config", "line 2 is not UTF-8");
    c.write("app.env", [marked("A=1\n"), marked("B=2\n")].concat());
    c.write("compose.yaml", utf16("name: shop\r\nservices: {a: {image: img, env_file: app.env}}\r\n"));
    let config: serde_json::Value = c.good("blixard compose config --format json").parse().unwrap();
    assert_eq!(config["services"]["a"]["environment"], json!({"A": "1", "B": "2"}));
}

fn an_empty_file_removes_nothing(c: &Cluster) {
    c.write("app.toml", "[vms.db]\nimage = 'img'\nmemory = '64M'\ncommand = ['work']\n");
    c.good("blixard apply -f app.toml");
    for (file, texts) in [
        ("app.toml", &["", " \r\n# none\n", "\u{feff}", "[vms]"][..]),
        ("app.yaml", &["", "# none\n", "---\n---\n", "vms:", "name: app"]),
        ("app.json", &["{}", "null", r#"{"vms": {}}"#, r#"{"services": {}}"#]),
    ] {
        for text in texts {
            c.write(file, text);
            c.fails(format!("blixard apply --prune -f {file}"), "is empty");
        }
    }
    c.fails(": | blixard apply --prune -f -", "is empty");
    c.fails("echo 'name: app' | blixard diff --prune -f -", "is empty");
    assert_eq!(c.vm("db")["phase"], "running");

    let service = "{image: img, command: work, mem_limit: 128m, pull_policy: never}";
    c.write("compose.yaml", format!("name: shop\ninclude: [part.yaml]\nservices: {{a: {service}}}"));
    c.write("part.yaml", format!("services: {{b: {service}}}"));
    c.write("compose.override.yaml", "# nothing yet\n");
    c.good("blixard compose up -d");
    let up = "blixard compose up -d --remove-orphans";
    c.fails(up, "compose.override.yaml is empty");
    c.fails(format!("rm compose.override.yaml; : >part.yaml; {up}"), "part.yaml is empty");
    c.write("compose.yaml", "name: shop\nservices: {}");
    c.fails(up, "compose.yaml is empty");
    for vm in ["shop-a-1", "shop-b-1"] {
        assert_eq!(c.vm(vm)["phase"], "running");
    }
}

fn labels_and_selectors_have_one_limit_and_break_no_table(c: &Cluster) {
    c.write("most", format!("k={}", "x".repeat(65_535)));
    c.write("more", format!("k={}", "x".repeat(65_536)));
    for command in [
        "create --pull never -m 64M --label LABEL img",
        "volume create data --label LABEL",
        "service create web --selector LABEL",
        "node set n1 --label LABEL",
        "create --pull never -m 64M --constraint LABEL img",
        "create --pull never -m 64M --toleration LABEL img",
        "node set n1 --taint LABEL:prefer-no-schedule",
    ] {
        let with = |file: &str| {
            format!("blixard {} >/dev/null", command.replace("LABEL", &format!("$(cat {file})")))
        };
        c.fails(with("more"), "65537 bytes of labels, at most 65536 are allowed");
        c.good(with("most"));
    }
    for list in ["service ls", "service ls -o wide", "node ls -o wide"] {
        assert!(c.quietly(format!("blixard {list}")).out.contains("k=xxxx"), "{list}");
    }
    c.good("blixard ps -a -o wide >/dev/null; blixard volume ls -o wide >/dev/null");
    c.good("blixard service rm web; blixard node set n1 --label k= --untaint k");
    assert_eq!(c.get("/v1/nodes/n1/policy")["labels"], json!({}));
}

fn a_refusal_at_a_limit_names_it(c: &Cluster) {
    let chain = |steps: usize| {
        let services: String = (1..=steps).map(|at| format!("  s{at}: {{extends: s{}}}\n", at - 1)).collect();
        c.write("extends.yaml", format!("name: a\nservices:\n  s0: {{image: img}}\n{services}"));
        (0..steps)
            .for_each(|at| c.write(&format!("i{at}.yaml"), format!("name: a\ninclude: [i{}.yaml]", at + 1)));
        c.write(&format!("i{steps}.yaml"), "services: {a: {image: img}}");
        ["extends", "i0"].map(|file| format!("blixard compose -f {file}.yaml config -q"))
    };
    for command in chain(32) {
        c.good(command);
    }
    for command in chain(33) {
        c.fails(command, "in a chain of more than 32 steps");
    }
    c.write("i2.yaml", "include: [./i1.yaml]");
    c.fails("blixard compose -f i0.yaml config -q", "in a circle");
    c.write("long", "x".repeat(2000));
    for (command, limit) in [
        ("create --dns-search LONG img", "at most 253 letters"),
        ("create --network-alias LONG img", "at most 253 letters"),
        ("create --outbound LONG.org img", "63 characters"),
        ("create --anti-affinity LONG img", "1 to 128 characters"),
        ("create --tmpfs /LONG img", "at most 1024"),
        ("create --mount src=data,dst=/a,volume-subpath=LONG img", "1024 bytes"),
        ("backup target add nas /LONG", "at most 1024 bytes"),
    ] {
        c.fails(format!("blixard {}", command.replace("LONG", "$(cat long)")), limit);
    }
    c.write("long", "x".repeat(70_000));
    c.fails("blixard volume inspect $(cat long)", "more than 65534 bytes");
    c.good("mount -t tmpfs -o size=100M none $(find 1/node -name blobs)");
    let import = "tar -c i0.yaml | blixard image import - --name other";
    c.fails(import, "the node's disk has 100 MiB free, and 256 MiB must stay free");
}

//! Files from any editor, empty files, and long texts.

use serde_json::json;

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[
    case!(1, files_from_windows_have_the_same_content),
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

//! The settings and environment variables that name proxies for pulls.

use blixard_http_client::proxy::{Proxies, is_proxy};
use serde::{Deserialize, Deserializer};

use crate::Settings;
use crate::error::{Kind, RegistryError};

impl Settings {
    pub(crate) fn proxies(&self) -> Result<Proxies, RegistryError> {
        let url = |name: &str, value: &Option<String>| match value.as_deref().map(str::trim) {
            None | Some("") => Ok(String::new()),
            Some(text) if is_proxy(text) => Ok(text.to_owned()),
            // The URL may contain a password.
            Some(_) => {
                let message =
                    format!("{name} is not the URL of an HTTP proxy, such as http://proxy.example:3128");
                Err(RegistryError::new(Kind::Invalid, message))
            }
        };
        let direct = self.no_proxy.as_deref().unwrap_or_default();
        Ok(Proxies {
            http: url("http-proxy", &self.http_proxy)?,
            https: url("https-proxy", &self.https_proxy)?,
            direct: direct.split([',', ' ']).filter(|entry| !entry.is_empty()).map(Into::into).collect(),
        })
    }

    /// Adds the proxies from environment variables, where the settings have none. Returns the names of
    /// variables that are wrong and not used.
    pub fn add_environment(&mut self, variable: impl Fn(&str) -> Option<String>) -> Vec<String> {
        let find = |name: &str| {
            let names = [name.to_owned(), name.to_ascii_lowercase()];
            names
                .into_iter()
                .find_map(|name| Some((variable(&name).filter(|value| !value.is_empty())?, name)))
        };
        let mut wrong = Vec::new();
        for (setting, name) in [(&mut self.http_proxy, "HTTP_PROXY"), (&mut self.https_proxy, "HTTPS_PROXY")]
        {
            match find(name) {
                Some((value, _)) if setting.is_none() && is_proxy(&value) => *setting = Some(value),
                Some((_, name)) if setting.is_none() => wrong.push(name),
                _ => {}
            }
        }
        self.no_proxy = self.no_proxy.take().or_else(|| find("NO_PROXY").map(|(value, _)| value));
        wrong
    }
}

/// Reads a text with commas, as in the environment variable, or a list.
pub(crate) fn text_or_list<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Names {
        Text(String),
        List(Vec<String>),
    }
    Ok(Some(match Names::deserialize(from)? {
        Names::Text(text) => text,
        Names::List(names) => names.join(","),
    }))
}

#[cfg(test)]
mod tests {
    use blixard_http_client::Url;

    use super::*;

    fn settings(text: &str) -> Settings {
        serde_json::from_str(text).unwrap()
    }

    /// The proxy for a URL, and its credentials.
    fn found(settings: &Settings, url: &str) -> Option<String> {
        let proxy = settings.proxies().unwrap().find(&Url::parse(url).unwrap())?;
        let authorization = proxy.authorization.map(|value| format!(" {}", value.to_str().unwrap()));
        Some(format!("{}{}", proxy.server.authority(), authorization.unwrap_or_default()))
    }

    #[test]
    fn the_scheme_of_a_registry_selects_the_proxy_and_local_registries_have_none() {
        let both = settings(
            r#"{"http-proxy": "plain.example:3128", "https-proxy": "http://a%40b:p%3Aw@tls.example:8080/"}"#,
        );
        assert_eq!(found(&both, "http://r.example").unwrap(), "plain.example:3128");
        let credentials = "tls.example:8080 Basic YUBiOnA6dw==";
        assert_eq!(found(&both, "https://r.example:5000").unwrap(), credentials);
        for own in ["https://localhost:5000", "http://127.0.0.1", "https://[::1]:5000"] {
            assert_eq!(found(&both, own), None, "{own}");
        }
        assert_eq!(found(&Settings::default(), "https://r.example"), None);
    }

    #[test]
    fn no_proxy_names_servers_domains_networks_and_ports() {
        let text = "r.example, *.corp.example,.lan 10.0.0.0/8,port.example:5000,[fd00::1]:443,fd00::2";
        let direct = Settings { no_proxy: Some(text.into()), ..settings(r#"{"https-proxy": "p.example"}"#) };
        for url in
            ["r.example", "a.r.example:5000", "x.corp.example", "nas.lan", "10.1.2.3", "port.example:5000"]
        {
            assert_eq!(found(&direct, &format!("https://{url}")), None, "{url}");
        }
        for url in ["[fd00::1]", "[fd00::2]:5000"] {
            assert_eq!(found(&direct, &format!("https://{url}")), None, "{url}");
        }
        for url in ["xr.example", "192.0.2.1", "port.example", "[fd00::1]:5000", "[fd00::3]"] {
            assert!(found(&direct, &format!("https://{url}")).is_some(), "{url}");
        }
        let list = settings(r#"{"https-proxy": "p.example", "no-proxy": ["a.example", "b.example"]}"#);
        assert_eq!(found(&list, "https://b.example"), None);
        let all = settings(r#"{"https-proxy": "p.example", "no-proxy": "*"}"#);
        for url in ["https://b.example", "https://192.0.2.1", "https://[2001:db8::1]:5000"] {
            assert_eq!(found(&all, url), None, "{url}");
        }
    }

    #[test]
    fn settings_override_the_environment_and_invalid_variables_are_named() {
        let variables =
            [("https_proxy", "env.example:1"), ("HTTP_PROXY", "socks5://x"), ("no_proxy", "a.example")];
        let variable =
            |name: &str| variables.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned());
        let mut empty = Settings::default();
        assert_eq!(empty.add_environment(variable), ["HTTP_PROXY"]);
        assert_eq!(found(&empty, "https://r.example").unwrap(), "env.example:1");
        assert_eq!((found(&empty, "http://r.example"), found(&empty, "https://a.example")), (None, None));

        let mut set =
            settings(r#"{"https-proxy": "", "http-proxy": "file.example", "no-proxy": "b.example"}"#);
        assert_eq!(set.add_environment(variable), [""; 0]);
        assert_eq!(found(&set, "https://r.example"), None);
        assert_eq!(found(&set, "http://a.example").unwrap(), "file.example");
        let wrong = settings(r#"{"https-proxy": "socks5://user:secret@x"}"#).proxies().err().unwrap();
        assert!(
            wrong.to_string().starts_with("https-proxy") && !wrong.to_string().contains("secret"),
            "{wrong}"
        );
    }
}

//! Packet filters of other programs. Pure: reads nft's listings and returns commands for nft.
//!
//! A packet passes only if every base chain of its hook accepts it. Docker and ufw have iptables' chain
//! `FORWARD` drop packets by default, also those of guests to the outside. Such a chain gets two rules that
//! accept packets from and to networks. They come last, just before the chain logs and drops everything else,
//! so that what its owner forbids explicitly stays forbidden. netd's own table decides what may leave a
//! network. A chain that drops packets to the host gets rules for the name server and the mesh.
//!
//! The rules use only what iptables-nft can show, because it refuses a table with anything else.

mod opening;

use blixard_netd_api::NAMES_ADDRESS;
use serde_json::Value;

pub use self::opening::Opening;
use crate::table;

/// Comment of our rules.
const MARK: &str = "blixard";
/// All interfaces of guests.
const GUESTS: &str = "bx*";
/// Those of earlier versions, whose rules are replaced.
const BRIDGES: &str = "bx-*";
/// The table of firewalld, which gets a zone of its own for networks (`nix/network`): firewalld may have the
/// kernel refuse changes by others.
const FIREWALLD: &str = "firewalld";
/// Chains where ufw logs and rejects what no rule has accepted.
const UFW_END: [&str; 4] =
    ["ufw-after-logging-forward", "ufw-reject-forward", "ufw-after-logging-input", "ufw-reject-input"];

/// A base chain of another program that decides about forwarded packets, or about packets to the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// Family of its table.
    pub family: String,
    /// Name of its table.
    pub table: String,
    /// Its name.
    pub name: String,
    /// Whether it decides about packets to the host.
    is_input: bool,
    /// Whether it drops what no rule accepts.
    drops: bool,
    /// The chain to which its last rule jumps, if that refuses every packet.
    end: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Accepts what comes from nics.
    From,
    /// Accepts what goes to nics.
    To,
    /// Accepts packets of the mesh.
    Open(Opening),
    /// A rule of an earlier version.
    Old,
    /// Drops or rejects every packet.
    Drop,
    /// Handles every packet that is about to be dropped.
    BeforeDrop,
    /// Only logs.
    Log,
    Other,
}

#[derive(Debug, Clone, Copy)]
struct Rule {
    handle: u64,
    kind: Kind,
}

impl Chain {
    /// Finds such chains in the output of `nft -j list chains`. Those with a name that cannot be written in a
    /// command are left out.
    pub fn find(listing: &Value) -> Vec<Self> {
        let text =
            |chain: &Value, key: &str| chain.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
        objects(listing, "chain")
            .filter(|chain| ["forward", "input"].contains(&text(chain, "hook").as_str()))
            .filter(|chain| text(chain, "type") == "filter")
            .map(|chain| Self {
                family: text(chain, "family"),
                table: text(chain, "table"),
                name: text(chain, "name"),
                is_input: text(chain, "hook") == "input",
                drops: text(chain, "policy") == "drop",
                end: None,
            })
            .filter(|chain| {
                ["ip", "ip6", "inet"].contains(&chain.family.as_str()) && !table::is_ours(&chain.table)
            })
            .filter(|chain| is_plain(&chain.table) && is_plain(&chain.name))
            .collect()
    }

    /// Whether the chain belongs to firewalld.
    pub fn is_of_firewalld(&self) -> bool {
        self.table == FIREWALLD
    }

    /// The chain to which the last rule hands every packet. [`Self::ends_with`] needs its rules. `listing` is
    /// the output of `nft -j list chain` for this chain.
    pub fn last_jump(&self, listing: &Value) -> Option<String> {
        let last = objects(listing, "rule").filter(|rule| self.kind(rule) == Kind::Other).last()?;
        target(only_action(last)?).filter(|name| is_plain(name)).map(Into::into)
    }

    /// Notes that the last rule jumps to the chain `name` with the rules in `listing`.
    pub fn ends_with(&mut self, name: String, listing: &Value) {
        let refuses_some = |rule: &Value| expressions(rule).iter().any(refuses);
        let refuses_all = objects(listing, "rule").any(|rule| only_action(rule).is_some_and(refuses));
        if refuses_all && objects(listing, "rule").all(|rule| refuses_some(rule) || only_logs(rule)) {
            self.end = Some(name);
        }
    }

    /// Whether the chain drops what no rule accepts.
    pub fn drops(&self, listing: &Value) -> bool {
        self.drops || self.rules(listing).iter().any(|rule| rule.kind == Kind::Drop)
    }

    /// The commands that have the chain accept what guests send and receive; with `admit` false those that
    /// remove our rules. Empty if nothing has to be changed. Without `openings`, the chain keeps those that
    /// it has.
    pub fn commands(&self, listing: &Value, admit: bool, openings: Option<&[Opening]>) -> String {
        let rules = self.rules(listing);
        let blocks = !self.is_of_firewalld() && self.drops(listing);
        let wanted = if blocks { self.wanted(&rules, admit, openings) } else { Vec::new() };
        let is_ours = |rule: &&Rule| matches!(rule.kind, Kind::From | Kind::To | Kind::Open(_) | Kind::Old);
        let ours = || rules.iter().filter(is_ours);
        let end = rules.iter().position(|rule| matches!(rule.kind, Kind::Drop | Kind::BeforeDrop));
        let before_end = rules.get(..end.unwrap_or(rules.len())).unwrap_or_default();
        // From here on, the chain only logs and drops.
        let start = before_end.iter().rposition(|rule| rule.kind == Kind::Other).map_or(0, |last| last + 1);
        let tail = rules.get(start..).unwrap_or_default();
        let kinds = tail.iter().map(|rule| rule.kind).take(wanted.len());
        if ours().count() == wanted.len() && kinds.eq(wanted.iter().map(|(kind, _)| *kind)) {
            return String::new();
        }
        let Self { family, table, name, .. } = self;
        let chain = format!("{family} {table} {name}");
        let mut text: String =
            ours().map(|rule| format!("delete rule {chain} handle {}\n", rule.handle)).collect();
        let place = match tail.iter().find(|rule| !is_ours(rule)) {
            Some(next) => format!("insert rule {chain} handle {}", next.handle),
            None => format!("add rule {chain}"),
        };
        for (_, matches) in wanted {
            text.push_str(&format!("{place} {matches} counter accept comment \"{MARK}\"\n"));
        }
        text
    }

    /// The rules that the chain needs, each with its matches.
    fn wanted(&self, rules: &[Rule], admit: bool, openings: Option<&[Opening]>) -> Vec<(Kind, String)> {
        let from = format!("iifname \"{GUESTS}\"");
        if !self.is_input {
            let both = vec![(Kind::From, from), (Kind::To, format!("oifname \"{GUESTS}\""))];
            return if admit { both } else { Vec::new() };
        }
        // The name server has an IPv4 address.
        let names =
            (admit && self.family != "ip6").then(|| (Kind::From, format!("{from} ip daddr {NAMES_ADDRESS}")));
        let found = |rule: &Rule| if let Kind::Open(opening) = rule.kind { Some(opening) } else { None };
        let openings = openings.map_or_else(|| rules.iter().filter_map(found).collect(), <[_]>::to_vec);
        names.into_iter().chain(openings.iter().map(|open| (Kind::Open(*open), open.to_string()))).collect()
    }

    fn rules(&self, listing: &Value) -> Vec<Rule> {
        let read = |rule: &Value| Some(Rule { handle: rule.get("handle")?.as_u64()?, kind: self.kind(rule) });
        objects(listing, "rule").filter_map(read).collect()
    }

    fn kind(&self, rule: &Value) -> Kind {
        let expressions = expressions(rule);
        // After iptables-save and iptables-restore, the comment is a match of iptables whose text nft does
        // not show.
        let marked = rule.get("comment").and_then(Value::as_str) == Some(MARK)
            || expressions.iter().any(|expression| extension(expression, "name") == Some("comment"));
        if marked && expressions.iter().any(|expression| expression.get("accept").is_some()) {
            if let Some(opening) = Opening::read(expressions) {
                return opening.map_or(Kind::Old, Kind::Open);
            }
            match side(expressions) {
                Some((BRIDGES, _)) => return Kind::Old,
                Some((_, "iifname")) => return Kind::From,
                Some((_, "oifname")) => return Kind::To,
                _ => {}
            }
        }
        let action = only_action(rule);
        match action.and_then(target) {
            Some(name) if self.end.as_deref() == Some(name) => Kind::Drop,
            Some(name) if UFW_END.contains(&name.replace("ufw6-", "ufw-").as_str()) => Kind::BeforeDrop,
            _ if action.is_some_and(refuses) => Kind::Drop,
            _ if only_logs(rule) => Kind::Log,
            _ => Kind::Other,
        }
    }
}

/// Whether the listing of firewalld's table assigns networks to a zone.
pub fn has_zone(listing: &Value) -> bool {
    objects(listing, "rule").any(|rule| side(expressions(rule)).is_some())
}

/// Whether nft can read this name in a command.
fn is_plain(name: &str) -> bool {
    let inner = |c: char| c.is_ascii_alphanumeric() || "_-./".contains(c);
    name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') && name.chars().all(inner)
}

/// The objects of this kind in a listing (libnftables-json(5)).
fn objects<'a>(listing: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    let all = listing.get("nftables").and_then(Value::as_array).into_iter().flatten();
    all.filter_map(move |object| object.get(kind))
}

fn expressions(rule: &Value) -> &[Value] {
    rule.get("expr").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// The interfaces that a rule expects, if they are those of guests, and on which side: `iifname` or
/// `oifname`.
fn side(expressions: &[Value]) -> Option<(&str, &str)> {
    let matched = expressions.iter().filter_map(|expression| expression.get("match"));
    matched.into_iter().find_map(|matched| {
        let name = matched.get("right")?.as_str().filter(|name| [GUESTS, BRIDGES].contains(name))?;
        Some((name, matched.get("left")?.get("meta")?.get("key")?.as_str()?))
    })
}

/// A property of a match or target of iptables for which nft has no expression.
fn extension<'a>(expression: &'a Value, key: &str) -> Option<&'a str> {
    expression.get("xt")?.get(key)?.as_str()
}

/// The chain to which an expression hands packets.
fn target(expression: &Value) -> Option<&str> {
    expression.get("jump").or_else(|| expression.get("goto"))?.get("target")?.as_str()
}

/// Whether an expression drops or rejects packets.
fn refuses(expression: &Value) -> bool {
    let has = |kind| expression.get(kind).is_some();
    has("drop") || has("reject") || extension(expression, "name") == Some("REJECT")
}

/// What a rule does to every packet besides counting and logging, if that is a single expression.
fn only_action(rule: &Value) -> Option<&Value> {
    let mut acting =
        expressions(rule).iter().filter(|e| e.get("counter").is_none() && e.get("log").is_none());
    match (acting.next(), acting.next()) {
        (Some(only), None) => Some(only),
        _ => None,
    }
}

/// Whether a rule logs packets, and decides nothing about them.
fn only_logs(rule: &Value) -> bool {
    let logs = |expression: &Value| {
        expression.get("log").is_some() || matches!(extension(expression, "name"), Some("LOG" | "NFLOG"))
    };
    let selects = |expression: &Value| {
        ["match", "limit", "counter"].iter().any(|kind| expression.get(kind).is_some())
            || extension(expression, "type") == Some("match")
    };
    let expressions = expressions(rule);
    expressions.iter().any(logs)
        && expressions.iter().all(|expression| logs(expression) || selects(expression))
}

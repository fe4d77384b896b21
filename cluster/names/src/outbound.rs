//! Has the host admit the addresses of a response for a VM with outbound rules, before the VM gets them.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use blixard_api::outbound::{ADDRESSES_MAX, Admission};
use blixard_api::{Client, VmId};
use blixard_util::locks::ignore_poison;
use domain::base::{Message, ParsedName};
use domain::rdata::{A, Aaaa, Cname};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::table::Vm;

/// Least time for which an address is admitted. Many programs keep addresses for longer than their TTL.
const SECONDS_MIN: u32 = 300;
/// Most aliases between a name and its addresses.
const ALIASES_MAX: usize = 16;
/// Most requests to the node at a time. netd handles one after another, and starts of VMs need it too.
const AT_ONCE: usize = 2;
/// Time for an admission. Resolvers of guests give up after 5 s.
const TIME_MAX: Duration = Duration::from_secs(3);
/// Pause after a failure. A service may be restarting, or netd may get a new rule after this server.
const PAUSE: Duration = Duration::from_millis(200);

/// A name in the form of rules. A dot inside a label is escaped, so it does not separate labels.
pub fn text(name: &ParsedName<&[u8]>) -> String {
    let labels = name.iter().filter(|label| !label.is_root());
    let labels = labels.map(|label| String::from_utf8_lossy(label.as_slice()).replace('.', "\\046"));
    labels.collect::<Vec<_>>().join(".").to_ascii_lowercase()
}

/// What the host must admit before the VM gets this response. Records of other names do not count.
pub fn admission(vm: &Vm, response: &[u8]) -> Option<Admission> {
    if vm.outbound.is_open() {
        return None;
    }
    let response = Message::from_octets(response).ok()?;
    let mut name = response.sole_question().ok()?.into_qname();
    let domain = vm.outbound.domain_of(&text(&name))?.to_owned();
    let records = response.answer().ok()?;
    for _ in 0..ALIASES_MAX {
        let mut aliases = records.limit_to_in::<Cname<ParsedName<&[u8]>>>().map_while(Result::ok);
        let Some(alias) = aliases.find(|alias| *alias.owner() == name) else { break };
        name = *alias.data().cname();
    }
    let four = records.limit_to_in::<A>().map_while(Result::ok).filter(|it| *it.owner() == name);
    let six = records.limit_to_in::<Aaaa>().map_while(Result::ok).filter(|it| *it.owner() == name);
    let four = four.map(|it| (IpAddr::V4(it.data().addr()), it.ttl().as_secs()));
    let six = six.map(|it| (IpAddr::V6(it.data().addr()), it.ttl().as_secs()));
    let (addresses, times): (Vec<IpAddr>, Vec<u32>) = four.chain(six).take(ADDRESSES_MAX).unzip();
    Some(Admission { vm: vm.id, domain, addresses, seconds: times.into_iter().max()?.max(SECONDS_MIN) })
}

/// Passes admissions to the node. VMs take turns, so that one with many queries does not delay the others.
#[derive(Debug)]
pub struct Admitter {
    node: Client,
    turns: Mutex<HashMap<VmId, Weak<Semaphore>>>,
    requests: Semaphore,
}

impl Admitter {
    pub fn new(node: Client) -> Self {
        Self { node, turns: Mutex::default(), requests: Semaphore::new(AT_ONCE) }
    }

    /// Returns whether the VM can reach the addresses now.
    pub async fn admit(&self, admission: &Admission) -> bool {
        let turn = self.turn_of(admission.vm);
        let attempts = async {
            let _turn = turn.acquire().await;
            loop {
                let request = self.requests.acquire().await;
                let Err(error) = self.node.admit(admission).await else { return };
                drop(request);
                tracing::debug!(vm = %admission.vm, "cannot admit the addresses of a name: {error}");
                sleep(PAUSE).await;
            }
        };
        timeout(TIME_MAX, attempts).await.is_ok()
    }

    fn turn_of(&self, vm: VmId) -> Arc<Semaphore> {
        let mut turns = ignore_poison(self.turns.lock());
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&vm).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Semaphore::new(1)));
        turns.insert(vm, Arc::downgrade(&turn));
        turn
    }
}

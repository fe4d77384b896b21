//! Limits unauthenticated connections by address, so that a client that opens many and sends nothing does not
//! block others.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;
use tokio_util::sync::CancellationToken;

/// Maximum number of handshakes at once, for members and for all others separately.
const HANDSHAKES_MAX: usize = 256;
/// Maximum number of handshakes of one address at once.
const HANDSHAKES_OF_ONE: usize = 32;
/// How many refusals of one address are logged within [`LOGGED_WITHIN`].
const LOGGED_MAX: u32 = 10;
/// See [`LOGGED_MAX`].
const LOGGED_WITHIN: Duration = Duration::from_secs(60);
/// Maximum number of addresses whose refusals are counted.
const ADDRESSES_MAX: usize = 1024;

/// What counts as one address: for IPv6 the first 64 bits, since one host may have all the rest.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => IpAddr::V6(Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64)),
        v4 => v4,
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    ignore_poison(mutex.lock())
}

/// Handshakes in progress. If there are too many, the oldest gives way to the new one: an honest handshake
/// takes only milliseconds. For the API server, a handshake lasts until the client has shown a valid token.
#[derive(Clone, Default)]
pub struct Handshakes(Arc<Mutex<Going>>);

#[derive(Default)]
struct Going {
    next: u64,
    all: BTreeMap<u64, Handshake>,
}

struct Handshake {
    from: IpAddr,
    member: bool,
    gives_way: CancellationToken,
}

/// The place of one handshake, until it is dropped.
pub struct Place {
    number: u64,
    handshakes: Handshakes,
    /// Cancelled when the handshake must end to make room for a newer one.
    pub gives_way: CancellationToken,
}

impl Handshakes {
    /// Takes a place for a handshake with this address. `member` says whether a member has this address.
    pub fn begin(&self, from: IpAddr, member: bool) -> Place {
        self.begin_within(from, member, HANDSHAKES_OF_ONE, HANDSHAKES_MAX)
    }

    /// Like [`Self::begin`], with at most `of_one` handshakes of one address and `of_all` of all addresses.
    pub fn begin_within(&self, from: IpAddr, member: bool, of_one: usize, of_all: usize) -> Place {
        let from = network(from);
        let mut going = lock(&self.0);
        // The numbers are in order of age.
        let oldest = |most: usize, alike: &dyn Fn(&Handshake) -> bool| {
            let mut numbers = going.all.iter().filter(|(_, one)| alike(one)).map(|(number, _)| *number);
            let first = numbers.next();
            first.filter(|_| numbers.count() + 1 >= most)
        };
        let leaves = oldest(of_one, &|one| one.from == from && one.member == member)
            .or_else(|| oldest(of_all, &|one| one.member == member));
        if let Some(one) = leaves.and_then(|number| going.all.remove(&number)) {
            one.gives_way.cancel();
        }
        let number = going.next;
        going.next = number.wrapping_add(1);
        let gives_way = CancellationToken::new();
        going.all.insert(number, Handshake { from, member, gives_way: gives_way.clone() });
        drop(going);
        Place { number, handshakes: self.clone(), gives_way }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        lock(&self.handshakes.0).all.remove(&self.number);
    }
}

/// Counts connections by address.
#[derive(Clone, Default)]
pub struct ByAddress(Arc<Mutex<HashMap<IpAddr, usize>>>);

/// One connection of an address, until it is dropped.
pub struct Counted {
    by: ByAddress,
    address: IpAddr,
}

impl ByAddress {
    /// Counts one more connection of this address; `None` if it has `most` already.
    pub fn take(&self, address: IpAddr, most: usize) -> Option<Counted> {
        let address = network(address);
        let mut counts = lock(&self.0);
        let count = counts.entry(address).or_default();
        if *count >= most {
            return None;
        }
        *count += 1;
        Some(Counted { by: self.clone(), address })
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut counts = lock(&self.by.0);
        let left = counts.get(&self.address).map_or(0, |count| count.saturating_sub(1));
        if left == 0 {
            counts.remove(&self.address);
        } else {
            counts.insert(self.address, left);
        }
    }
}

/// Limits how often refusals are logged, so that an attacker cannot hide the lines that matter.
#[derive(Default)]
pub struct RefusalLogLimit(Mutex<HashMap<IpAddr, (Instant, u32)>>);

impl RefusalLogLimit {
    /// Whether another refusal of this address may be logged now.
    pub fn may_log(&self, address: IpAddr, now: Instant) -> bool {
        let mut logged = lock(&self.0);
        let address = network(address);
        if logged.len() >= ADDRESSES_MAX && !logged.contains_key(&address) {
            logged.retain(|_, (begin, _)| now.saturating_duration_since(*begin) < LOGGED_WITHIN);
            if logged.len() >= ADDRESSES_MAX {
                return false;
            }
        }
        let (begin, count) = logged.entry(address).or_insert((now, 0));
        if now.saturating_duration_since(*begin) >= LOGGED_WITHIN {
            (*begin, *count) = (now, 0);
        }
        *count = count.saturating_add(1);
        *count <= LOGGED_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, last])
    }

    #[test]
    fn an_address_with_too_many_handshakes_displaces_only_its_own() {
        let handshakes = Handshakes::default();
        let other = handshakes.begin(address(1), false);
        let member = handshakes.begin(address(2), true);
        let mut many: Vec<Place> =
            (0..HANDSHAKES_OF_ONE).map(|_| handshakes.begin(address(3), false)).collect();
        assert!(many.iter().all(|place| !place.gives_way.is_cancelled()));
        many.push(handshakes.begin(address(3), false));
        let ended: Vec<bool> = many.iter().map(|place| place.gives_way.is_cancelled()).collect();
        assert_eq!(ended.iter().position(|ended| *ended), Some(0), "the oldest of this address gives way");
        assert_eq!(ended.iter().filter(|ended| **ended).count(), 1);
        assert!(!other.gives_way.is_cancelled());
        // With many addresses, the oldest handshake that is not from a member gives way.
        let crowd: Vec<Place> =
            (0..=u8::MAX).map(|n| handshakes.begin([10, 0, 1, n].into(), false)).collect();
        assert!(other.gives_way.is_cancelled() && !member.gives_way.is_cancelled());
        drop((many, crowd, other, member));
        assert!(lock(&handshakes.0).all.is_empty());
    }

    #[test]
    fn connections_are_limited_by_ipv4_address_or_ipv6_prefix() {
        let by = ByAddress::default();
        let one = by.take("2001:db8::1".parse().unwrap(), 1).unwrap();
        assert!(by.take("2001:db8::2".parse().unwrap(), 1).is_none());
        assert!(by.take("2001:db8:0:1::2".parse().unwrap(), 1).is_some());
        drop(one);
        assert!(by.take("2001:db8::2".parse().unwrap(), 1).is_some());
    }

    #[test]
    fn refusals_are_logged_a_limited_number_of_times_for_each_address() {
        let (logged, now) = (RefusalLogLimit::default(), Instant::now());
        let lines = |address, now| (0..100).filter(|_| logged.may_log(address, now)).count();
        assert_eq!((lines(address(1), now), lines(address(2), now)), (10, 10));
        assert_eq!(lines(address(1), now + LOGGED_WITHIN), 10);
    }
}

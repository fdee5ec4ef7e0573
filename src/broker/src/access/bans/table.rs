//! The bans and rate limits that operators put on single devices, and which clients they match.

use crate::core::limits::quotas::RateLimit;
use crate::core::records::StoredRecord;
use ipnet::IpNet;
use nightjar_base::Wall;
use nightjar_diagnostics::named;
use nightjar_mqtt::topic;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::net::IpAddr;

/// The clients to which a ban applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BanTarget {
    /// The client with this ID, which includes the namespace of a tenant.
    Client(String),
    /// All clients of this user.
    User(String),
    /// All clients in this network.
    Address(IpNet),
}

impl BanTarget {
    /// Parses a kind (`client`, `user` or `address`) and its value.
    ///
    /// # Errors
    /// Returns a message that names the invalid part.
    pub fn parse(kind: &str, value: &str) -> Result<Self, &'static str> {
        match kind {
            "client" | "user" if value.is_empty() || value.len() > topic::MAX_LENGTH || value.contains('\0') => {
                Err("value: expected a name of 1 to 65,535 bytes")
            }
            "client" => Ok(Self::Client(value.to_owned())),
            "user" => Ok(Self::User(value.to_owned())),
            "address" => {
                let single = |_| value.parse().map(|address: IpAddr| address.to_canonical().into());
                let network: IpNet = value
                    .parse()
                    .or_else(single)
                    .map_err(|_| "value: expected an IP address without a port, or a network such as 192.0.2.0/24")?;
                Ok(Self::Address(network.trunc()))
            }
            _ => Err("kind: expected client, user or address"),
        }
    }

    /// The kind and the value, as [`Self::parse`] takes them.
    #[must_use]
    pub fn parts(&self) -> (&'static str, String) {
        match self {
            Self::Client(id) => ("client", id.clone()),
            Self::User(name) => ("user", name.clone()),
            Self::Address(one) if one.prefix_len() == one.max_prefix_len() => ("address", one.addr().to_string()),
            Self::Address(network) => ("address", network.to_string()),
        }
    }

    /// The name of the ban's record. This is a stored format.
    #[must_use]
    pub fn record_name(&self) -> String {
        let (kind, value) = self.parts();
        format!("{kind}/{value}")
    }

    pub(super) fn from_record_name(name: &str) -> Option<Self> {
        let (kind, value) = name.split_once('/')?;
        Self::parse(kind, value).ok()
    }
}

impl fmt::Display for BanTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, value) = self.parts();
        write!(f, "{kind} {}", named(&value))
    }
}

/// A ban, or a limit if it has a rate. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ban {
    /// The operator's reason.
    pub reason: String,
    /// When the ban was made.
    pub created_at: Wall,
    /// When the ban ends. The record does not expire, because a wrong clock or a restore would then delete it.
    pub until: Option<Wall>,
    /// The messages per second that each connection may publish.
    pub publish_rate: Option<u64>,
    /// The bytes per second that each connection may publish.
    pub publish_bytes: Option<u64>,
}

impl StoredRecord for Ban {
    const KEY_PREFIX: &'static str = "ban/";
    const KIND_NAME: &'static str = "ban";
    const MAX_RECORDS: usize = 10_000;
}

impl Ban {
    /// Whether the ban has not ended.
    #[must_use]
    pub fn is_active(&self, now: Wall) -> bool {
        self.until.is_none_or(|until| now < until)
    }

    /// Whether the clients may stay connected.
    #[must_use]
    pub(crate) fn is_limit(&self) -> bool {
        self.publish_rate.is_some() || self.publish_bytes.is_some()
    }

    /// Describes the ban in a clause that begins with its target.
    #[must_use]
    pub fn describe(&self, target: &BanTarget) -> String {
        let rates = [(self.publish_rate, "messages"), (self.publish_bytes, "bytes")];
        let rates: Vec<_> = rates.iter().filter_map(|(rate, unit)| Some(format!("{} {unit}", (*rate)?))).collect();
        let what =
            if self.is_limit() { format!("limited to {} per second", rates.join(" and ")) } else { "banned".into() };
        let until = self.until.map(|until| format!(" until {}", until.to_date_time())).unwrap_or_default();
        format!("the {target} is {what}{until} ({})", self.reason)
    }
}

/// What a ban can match. An unknown part matches nothing.
#[derive(Clone, Copy, Default)]
pub(crate) struct Device<'a> {
    pub(crate) client_id: Option<&'a str>,
    pub(crate) user: Option<&'a str>,
    pub(crate) address: Option<IpAddr>,
}

type Entry = (BanTarget, Ban);

/// All bans, indexed by their targets.
#[derive(Default)]
pub(crate) struct BanTable {
    by_client: HashMap<String, Entry>,
    by_user: HashMap<String, Entry>,
    by_network: HashMap<IpNet, Entry>,
    prefix_lengths: BTreeSet<u8>,
    pub(super) ends: BTreeSet<Wall>,
}

impl FromIterator<Entry> for BanTable {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Self {
        let mut table = Self::default();
        for entry in entries {
            table.ends.extend(entry.1.until);
            match entry.0.clone() {
                BanTarget::Client(id) => table.by_client.insert(id, entry),
                BanTarget::User(name) => table.by_user.insert(name, entry),
                BanTarget::Address(network) => {
                    table.prefix_lengths.insert(network.prefix_len());
                    table.by_network.insert(network, entry)
                }
            };
        }
        table
    }
}

impl BanTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_client.is_empty() && self.by_user.is_empty() && self.by_network.is_empty()
    }

    /// The bans and limits that apply to a device.
    pub(crate) fn matching<'t>(&'t self, device: Device<'_>, now: Wall) -> impl Iterator<Item = &'t Entry> + use<'t> {
        let named =
            [(&self.by_client, device.client_id), (&self.by_user, device.user)].map(|(map, name)| map.get(name?));
        let address = device.address.map(|address| address.to_canonical());
        let network = move |length: &u8| self.by_network.get(&IpNet::new(address?, *length).ok()?.trunc());
        let entries = named.into_iter().flatten().chain(self.prefix_lengths.iter().filter_map(network));
        entries.filter(move |(_, ban)| ban.is_active(now))
    }

    /// The ban that keeps a device out.
    pub(crate) fn ban_of(&self, device: Device<'_>, now: Wall) -> Option<&Entry> {
        self.matching(device, now).find(|(_, ban)| !ban.is_limit())
    }

    /// The lowest of `configured` and the limits of a device.
    pub(crate) fn publish_rate(&self, device: Device<'_>, configured: RateLimit, now: Wall) -> RateLimit {
        // A rate of 0 is unlimited.
        let lower = |one: u64, other: Option<u64>| other.filter(|other| one == 0 || *other < one).unwrap_or(one);
        self.matching(device, now).fold(configured, |rate, (_, ban)| RateLimit {
            messages: lower(rate.messages, ban.publish_rate),
            bytes: lower(rate.bytes, ban.publish_bytes),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(entries: &[(&str, &str, Ban)]) -> BanTable {
        entries.iter().map(|(kind, value, ban)| (BanTarget::parse(kind, value).expect(value), ban.clone())).collect()
    }

    #[test]
    fn a_network_matches_its_addresses_in_either_notation_until_its_end() {
        let table = table(&[("address", "192.0.2.77/24", Ban { until: Some(Wall(10)), ..Ban::default() })]);
        let is_banned = |address: &str, now| {
            table.ban_of(Device { address: address.parse().ok(), ..Device::default() }, Wall(now)).is_some()
        };
        assert!(is_banned("192.0.2.1", 9) && is_banned("::ffff:192.0.2.1", 9));
        assert!(!is_banned("192.0.3.1", 9) && !is_banned("2001:db8::1", 9) && !is_banned("192.0.2.1", 10));
    }

    #[test]
    fn a_limit_never_raises_a_rate_or_lifts_a_ban() {
        let limit = |rate| Ban { publish_rate: Some(rate), ..Ban::default() };
        let table = table(&[("client", "c", limit(50)), ("user", "u", limit(5)), ("user", "banned", Ban::default())]);
        let device = |user| Device { client_id: Some("c"), user, address: None };
        let rate = |user, messages| table.publish_rate(device(user), RateLimit { messages, bytes: 7 }, Wall(0));
        assert_eq!(
            [rate(None, 0), rate(None, 20), rate(Some("u"), 20)].map(|rate| (rate.messages, rate.bytes)),
            [(50, 7), (20, 7), (5, 7)]
        );
        assert!(
            table.ban_of(device(Some("u")), Wall(0)).is_none()
                && table.ban_of(device(Some("banned")), Wall(0)).is_some()
        );
    }

    #[test]
    fn the_stored_format_is_stable() {
        let target = BanTarget::parse("address", "2001:DB8::1/32").expect("a network");
        assert_eq!(target.record_name(), "address/2001:db8::/32");
        assert_eq!(BanTarget::from_record_name("client/a/b"), Some(BanTarget::Client("a/b".to_owned())));
        let ban = Ban {
            reason: "r".to_owned(),
            created_at: Wall(1),
            until: Some(Wall(2)),
            publish_rate: Some(3),
            publish_bytes: None,
        };
        let stored = r#"{"reason":"r","created_at":1,"until":2,"publish_rate":3,"publish_bytes":null}"#;
        assert_eq!(&*ban.to_record(Wall(0)).value, stored);
    }
}

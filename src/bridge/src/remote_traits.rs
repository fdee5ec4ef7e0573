//! What a bridge has found out about its remote by being refused.
//!
//! What a bridge sends for itself is optional: its will, its state, the search for bridges that lead back here. A remote
//! that refuses it gets the rest without it. Some refuse by closing the connection, or say nothing any more. The bridge
//! then does without these packets, and if that does not help, it subscribes to one filter after the other until it is
//! clear which one the remote means. Messages of users are not blamed for any of that.

use crate::splice::Proven;
use nightjar_base::Tick;
use nightjar_mqtt::{QoS, ReasonCode};

/// What was found out is tried again after this time, in milliseconds: the remote may have been upgraded.
const FORGET_AFTER_MS: u64 = 3_600_000;
/// Connections in a row that fail at the beginning before something is left out. One may have been lost by chance.
const CHANCES: u32 = 2;
/// After so many the remote is taken for one without QoS 2.
const MAX_CLOSES_AT_PUBREL: u32 = 5;

/// A packet that a bridge sends for itself at the beginning of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OwnPacket {
    /// The state topic at the remote.
    State,
    /// The subscription to the states of the remote's own bridges.
    BridgeDetection,
    /// The subscription to one filter of the rules.
    Subscription(String),
}

/// How much CONNECT says about the bridge itself, from everything to nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ConnectForm {
    /// A retained will on the state topic, and the user property that tells other Nightjars who it is.
    #[default]
    Complete,
    /// The will is not retained.
    WillNotRetained,
    /// There is no will.
    WithoutWill,
    /// There is no user property either.
    Plain,
}

/// What the remote refuses.
#[derive(Debug, Default)]
pub(super) struct RemoteTraits {
    /// When the first of these was found out.
    since: Option<Tick>,
    /// The form of CONNECT that is used.
    pub(super) form: ConnectForm,
    /// The highest QoS, if the remote turned out not to know QoS 2.
    pub(super) max_qos: Option<QoS>,
    /// Whether the remote closes the connection at a retained message.
    pub(super) without_retain: bool,
    /// A message has passed in a simpler form before.
    has_simplified: bool,
    /// Connections in a row that it has closed without an answer to PUBREL.
    closes_at_pubrel: u32,
    /// What it has taken.
    pub(super) proven: Proven,
    /// Whether only subscriptions of the rules are sent.
    only_subscriptions: bool,
    /// Filters at which the remote fails.
    refused: Vec<String>,
    /// Those of the last connection, which are tried again on this one, behind all others.
    retried: Vec<String>,
    /// Connections in a row that failed at the beginning.
    failures: u32,
    /// The filter at which the last of them failed, and how many did.
    suspect: Option<(String, u32)>,
}

impl RemoteTraits {
    /// Notes that something was found out at `now`.
    pub(super) fn learned(&mut self, now: Tick) {
        self.since.get_or_insert(now);
    }

    /// Handles a remote that does not answer CONNECT. `in_any_version`: nor in any other version, so that something in it
    /// may be the reason.
    pub(super) fn silent(&mut self, in_any_version: bool, now: Tick) {
        self.learned(now);
        if in_any_version {
            let is_plain = self.form == ConnectForm::Plain;
            self.form = if is_plain { ConnectForm::Complete } else { ConnectForm::Plain };
        }
    }

    /// Handles a remote that closes the connection at CONNECT in any version: the next form leaves out one thing more. False if
    /// that is the complete one again.
    pub(super) fn closed_without_answer(&mut self, has_will: bool) -> bool {
        self.form = match self.form {
            ConnectForm::Complete if has_will => ConnectForm::WillNotRetained,
            ConnectForm::WillNotRetained => ConnectForm::WithoutWill,
            ConnectForm::Complete | ConnectForm::WithoutWill => ConnectForm::Plain,
            ConnectForm::Plain => ConnectForm::Complete,
        };
        self.form != ConnectForm::Complete
    }

    /// The next connection begins with the complete form again, if nothing has confirmed the present one.
    pub(super) fn forget_guess(&mut self) {
        if self.since.is_none() {
            self.form = ConnectForm::Complete;
        }
    }

    /// Whether the remote takes retain flags, as far as it has not closed the connection at one.
    pub(super) fn takes_retain(&self) -> bool {
        !self.without_retain && self.form != ConnectForm::WillNotRetained
    }

    /// A message has passed in a simpler form. Whether that was the reason: the first time the remote may just have recovered.
    pub(super) fn confirms_simplifications(&mut self) -> bool {
        std::mem::replace(&mut self.has_simplified, true)
    }

    /// A connection has ended: `at_pubrel`, or not. A remote without QoS 2 gets that if a message went with QoS 1 just before a
    /// restart.
    pub(super) fn record_close(&mut self, at_pubrel: bool, now: Tick) {
        self.closes_at_pubrel = if at_pubrel { self.closes_at_pubrel + 1 } else { 0 };
        if self.closes_at_pubrel >= MAX_CLOSES_AT_PUBREL {
            self.max_qos = Some(QoS::AtLeastOnce);
            self.learned(now);
        }
    }

    /// Messages are sent in full again.
    pub(super) fn forget_simplifications(&mut self) {
        (self.max_qos, self.without_retain) = (None, false);
    }

    /// Starts a connection. True if it is time to forget what was found out.
    pub(super) fn start_connection(&mut self, now: Tick) -> bool {
        let is_old = self.since.is_some_and(|since| now.since(since) >= FORGET_AFTER_MS);
        if is_old {
            *self = Self::default();
        }
        is_old
    }

    /// Handles a CONNACK that refuses the bridge. True if the next form of CONNECT avoids the reason for certain.
    pub(super) fn connect_refused(&mut self, reason: ReasonCode, has_will: bool, now: Tick) -> bool {
        let (form, is_certain) = match (reason, self.form) {
            (ReasonCode::RetainNotSupported, ConnectForm::Complete) if has_will => (ConnectForm::WillNotRetained, true),
            (ReasonCode::RetainNotSupported | ReasonCode::QoSNotSupported, form) if has_will => {
                (ConnectForm::WithoutWill, form != ConnectForm::WithoutWill)
            }
            // The remote may mean the will, the user property, or the bridge as such.
            (
                ReasonCode::NotAuthorized
                | ReasonCode::TopicNameInvalid
                | ReasonCode::PacketTooLarge
                | ReasonCode::UnspecifiedError
                | ReasonCode::ImplementationSpecificError,
                form,
            ) => match form {
                ConnectForm::Complete | ConnectForm::WillNotRetained if has_will => (ConnectForm::WithoutWill, false),
                ConnectForm::Plain => (ConnectForm::Complete, false),
                _ => (ConnectForm::Plain, false),
            },
            _ => (self.form, false),
        };
        self.form = form;
        if form != ConnectForm::Complete {
            self.learned(now);
        }
        is_certain
    }

    /// Whether filters are subscribed to one after the other, to find out which one the remote refuses.
    pub(super) fn sends_one_by_one(&self) -> bool {
        self.failures > CHANCES || !self.retried.is_empty()
    }

    /// Removes from `packets` what is left out, and puts at the end what was left out before.
    pub(super) fn select(&self, packets: &mut Vec<OwnPacket>) {
        packets.retain(|packet| match packet {
            OwnPacket::Subscription(filter) => !self.refused.contains(filter),
            _ => !self.only_subscriptions,
        });
        let is_retried = |packet: &OwnPacket| match packet {
            OwnPacket::Subscription(filter) => self.retried.contains(filter),
            _ => false,
        };
        packets.sort_by_key(is_retried);
    }

    /// The filters of the rules that are left out.
    pub(super) fn refused_filters(&self) -> &[String] {
        &self.refused
    }

    /// Whether the remote refuses the state topic.
    pub(super) fn refuses_state(&self) -> bool {
        matches!(self.form, ConnectForm::WithoutWill | ConnectForm::Plain) || self.only_subscriptions
    }

    /// Handles a connection that the remote closed, or left without an answer, at these packets. Returns what is left out
    /// from now on, if that has changed.
    pub(super) fn opening_failed(&mut self, unanswered: &[OwnPacket], now: Tick) -> Option<String> {
        self.failures += 1;
        self.learned(now);
        if let [OwnPacket::Subscription(filter)] = unanswered
            && self.sends_one_by_one()
        {
            let before = self.suspect.take().filter(|(suspect, _)| suspect == filter).map_or(0, |(_, times)| times);
            if before + 1 < CHANCES && !self.retried.contains(filter) {
                self.suspect = Some((filter.clone(), before + 1));
                return None;
            }
            self.retried.retain(|retried| retried != filter);
            self.refused.push(filter.clone());
            // The other packets were not the reason.
            (self.only_subscriptions, self.failures) = (false, 0);
            return Some(format!("the subscription to {filter}"));
        }
        if self.failures == CHANCES && !self.only_subscriptions {
            self.only_subscriptions = true;
            return Some("the bridge's state".to_owned());
        }
        None
    }

    /// A connection has ended on which the remote had answered the bridge's own packets. The next one tries the refused
    /// filters again.
    pub(super) fn connection_ended(&mut self) {
        (self.failures, self.suspect) = (0, None);
        self.retried = std::mem::take(&mut self.refused);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subscription(filter: &str) -> OwnPacket {
        OwnPacket::Subscription(filter.to_owned())
    }

    /// Connects to a remote that closes the connection at `refused`, until it stays open. Returns how often it was closed.
    fn connect(traits: &mut RemoteTraits, refused: &[OwnPacket]) -> u32 {
        for failures in 0..20 {
            let mut packets = vec![OwnPacket::State, subscription("a"), subscription("b"), OwnPacket::BridgeDetection];
            traits.select(&mut packets);
            let Some(at) = packets.iter().position(|packet| refused.contains(packet)) else { return failures };
            let unanswered = if traits.sends_one_by_one() { &packets[at..=at] } else { &packets[..] };
            traits.opening_failed(unanswered, Tick(0));
        }
        panic!("it never stays open: {traits:?}");
    }

    #[test]
    fn a_remote_that_closes_at_the_state_gets_subscriptions_alone() {
        let mut traits = RemoteTraits::default();
        assert_eq!(connect(&mut traits, &[]), 0);
        traits.connection_ended();
        assert_eq!(connect(&mut traits, &[OwnPacket::State]), 2);
        assert!(traits.refuses_state() && traits.refused_filters().is_empty());
        traits.connection_ended();
        assert_eq!(connect(&mut traits, &[OwnPacket::State]), 0, "it stays left out");
        assert!(!traits.start_connection(Tick(FORGET_AFTER_MS - 1)) && traits.start_connection(Tick(FORGET_AFTER_MS)));
        assert!(!traits.refuses_state());
    }

    #[test]
    fn a_refused_filter_is_tried_again_after_each_connection() {
        let mut traits = RemoteTraits::default();
        assert_eq!(connect(&mut traits, &[subscription("a")]), 5);
        assert_eq!(traits.refused_filters(), ["a"]);
        assert!(!traits.refuses_state(), "that was not the reason");
        traits.connection_ended();
        assert_eq!(connect(&mut traits, &[subscription("a")]), 1, "once is enough to know it again");
        traits.connection_ended();
        assert_eq!(connect(&mut traits, &[]), 0);
        assert!(traits.refused_filters().is_empty());
    }

    #[test]
    fn a_remote_that_closes_at_connect_gets_less_each_time() {
        let mut traits = RemoteTraits::default();
        let mut forms = |has_will| -> Vec<_> {
            let mut next = || (traits.closed_without_answer(has_will), traits.form).1;
            (0..4).map(|_| next()).collect()
        };
        let all = [ConnectForm::WillNotRetained, ConnectForm::WithoutWill, ConnectForm::Plain, ConnectForm::Complete];
        assert_eq!(forms(true), all);
        assert_eq!(forms(false)[..2], all[2..], "there is no will to leave out");
    }

    #[test]
    fn a_refused_connect_leaves_out_one_thing_after_the_other() {
        let mut traits = RemoteTraits::default();
        assert!(traits.connect_refused(ReasonCode::RetainNotSupported, true, Tick(0)));
        assert_eq!(traits.form, ConnectForm::WillNotRetained);
        for form in [ConnectForm::WithoutWill, ConnectForm::Plain, ConnectForm::Complete] {
            assert!(!traits.connect_refused(ReasonCode::NotAuthorized, true, Tick(0)));
            assert_eq!(traits.form, form);
        }
        traits.connect_refused(ReasonCode::BadUserNameOrPassword, true, Tick(0));
        assert_eq!(traits.form, ConnectForm::Complete, "that is no question of the form");
    }
}

//! Resolves the topics and filters that a client sends. No other code interprets prefixes or mount points.
//!
//! | sent | prefix | topic, with the mount point `m/` | stored |
//! | --- | --- | --- | --- |
//! | `a` | none | `m/a` | `m/a` |
//! | `$share/g/a` | share | `m/a` | `$share/g/m/a` |
//! | `$queue/a` | queue | `m/a` | `$share/$queue/m/a` |
//! | `$stream/s@-1h/a` | stream | `m/a` | `$stream/s@-1h/m/a` |
//! | `$history/s/a` | stream | `m/a` | `$history/s/m/a` |
//! | `$delayed/5/a` | five seconds | `m/a` | `$delayed/5/m/a` |

use nightjar_mqtt::{DecodeError, topic};
use std::borrow::Cow;

/// Resolves the topic names and filters that a client sends, according to these settings.
#[derive(Clone, Copy, Debug, Default)]
pub struct Resolver<'m> {
    /// The client's mount point.
    pub mount_point: Option<&'m str>,
    /// Whether `$queue/` starts a shared subscription (the setting `mqtt.queue_prefix`).
    pub queue_prefix: bool,
    /// Whether `$delayed/` starts a delayed message (the setting `mqtt.delayed_publish`).
    pub delayed_publish: bool,
    /// Whether `$stream/` starts a stream subscription, which it does if any stream exists.
    pub stream_prefix: bool,
    /// Whether `$history/` starts a stream subscription, which it does if the [named stream](history_stream) exists.
    pub history_prefix: bool,
}

/// The prefix of a filter that subscribes to a stream.
pub const STREAM_PREFIX: &str = "$stream/";

/// The prefix of a filter that subscribes to a stream, and that the delivered topics keep.
pub const HISTORY_PREFIX: &str = "$history/";

/// The name of the stream that a topic or filter below `$history/` refers to.
#[must_use]
pub fn history_stream(text: &str) -> Option<&str> {
    text.strip_prefix(HISTORY_PREFIX)?.split(['/', '@']).next()
}

/// The special prefix in front of a topic name or filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prefix {
    /// No prefix.
    None,
    /// `$share/GROUP/`.
    Share,
    /// `$queue/`.
    Queue,
    /// `$stream/NAME/` or `$history/NAME/`, each with an optional `@START` after the name.
    Stream,
    /// `$delayed/NUMBER/`.
    Delay(u64),
    /// `$delayed/` without a valid number and topic. The whole name counts as the topic.
    MalformedDelay,
}

/// A resolved topic name or filter.
#[derive(Clone, Debug)]
pub struct Name<'t> {
    sent: &'t str,
    prefix: Prefix,
    stored: Cow<'t, str>,
    /// Where the mounted topic starts in `stored`.
    topic_start: usize,
}

impl Resolver<'_> {
    /// Resolves the valid topic name of a PUBLISH or a will.
    #[must_use]
    pub fn topic<'t>(&self, sent: &'t str) -> Name<'t> {
        let (prefix, target) = match sent.strip_prefix("$delayed/").filter(|_| self.delayed_publish) {
            Some(rest) => split_delay_prefix(rest).unwrap_or((Prefix::MalformedDelay, sent)),
            None => (Prefix::None, sent),
        };
        self.insert_mount_point(Name { sent, prefix, stored: sent.into(), topic_start: sent.len() - target.len() })
    }

    /// Resolves the filter of a SUBSCRIBE or an UNSUBSCRIBE.
    ///
    /// # Errors
    /// If the filter is invalid, with or without the mount point.
    pub fn filter<'t>(&self, sent: &'t str) -> Result<Name<'t>, DecodeError> {
        let history = sent.strip_prefix(HISTORY_PREFIX).filter(|_| self.history_prefix);
        if let Some(rest) = sent.strip_prefix(STREAM_PREFIX).filter(|_| self.stream_prefix).or(history) {
            return self.stream_filter(sent, rest);
        }
        let (prefix, stored) = if self.queue_prefix && sent.starts_with("$queue/") {
            (Prefix::Queue, Cow::from(format!("$share/{sent}")))
        } else {
            (if topic::is_shared(sent) { Prefix::Share } else { Prefix::None }, sent.into())
        };
        let topic_start = stored.len() - topic::parse_filter(&stored)?.filter.len();
        let name = self.insert_mount_point(Name { sent, prefix, stored, topic_start });
        if self.mount_point.is_some() {
            topic::parse_filter(&name.stored)?;
        }
        Ok(name)
    }

    /// Resolves a subscription to a stream. If it has no topic filter, the topic is empty, or `#` below a mount point.
    fn stream_filter<'t>(&self, sent: &'t str, rest: &str) -> Result<Name<'t>, DecodeError> {
        let (stored, topic_start) = match rest.split_once('/') {
            Some((_, filter)) => {
                topic::parse_filter(filter)?;
                (sent.into(), sent.len() - filter.len())
            }
            None if self.mount_point.is_some() => (format!("{sent}/#").into(), sent.len() + 1),
            None => (sent.into(), sent.len()),
        };
        let name = self.insert_mount_point(Name { sent, prefix: Prefix::Stream, stored, topic_start });
        topic::parse_filter(&name.stored)?;
        Ok(name)
    }

    fn insert_mount_point<'t>(&self, mut name: Name<'t>) -> Name<'t> {
        if let Some(mount_point) = self.mount_point {
            name.stored.to_mut().insert_str(name.topic_start, mount_point);
        }
        name
    }
}

fn split_delay_prefix(text: &str) -> Option<(Prefix, &str)> {
    let (number, target) = text.split_once('/')?;
    let is_valid =
        number.bytes().all(|byte| byte.is_ascii_digit()) && !target.is_empty() && !target.starts_with("$delayed/");
    Some((Prefix::Delay(number.parse().ok().filter(|_| is_valid)?), target))
}

impl<'t> Name<'t> {
    /// A topic or filter that already includes any mount point and has no prefix, such as that of a routed message.
    #[must_use]
    #[inline]
    pub fn routed(topic: &'t str) -> Self {
        Self { sent: topic, prefix: Prefix::None, stored: topic.into(), topic_start: 0 }
    }

    /// The filter of an existing subscription.
    #[must_use]
    pub fn subscribed(stored: &'t str) -> Self {
        Resolver::default().filter(stored).unwrap_or_else(|_| Self::routed(stored))
    }

    /// The name as the client sent it.
    #[must_use]
    pub fn sent(&self) -> &'t str {
        self.sent
    }

    /// The special prefix, such as `$share/GROUP/`, that the client sent.
    #[must_use]
    pub fn prefix(&self) -> Prefix {
        self.prefix
    }

    /// Whether this is a shared subscription.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        matches!(self.prefix, Prefix::Share | Prefix::Queue)
    }

    /// The stream's name and the start position after its `@`, if this subscription reads a stream.
    #[must_use]
    pub fn stream(&self) -> Option<(&'t str, Option<&'t str>)> {
        let level = self.sent.split('/').nth(1).filter(|_| self.prefix == Prefix::Stream)?;
        Some(level.split_once('@').map_or((level, None), |(name, start)| (name, Some(start))))
    }

    /// Whether this is a subscription to `$history/NAME`.
    #[must_use]
    pub fn is_history(&self) -> bool {
        self.prefix == Prefix::Stream && self.sent.starts_with(HISTORY_PREFIX)
    }

    /// The levels `$history/NAME[@START]/` that precede each delivered topic. `None` unless a filter follows them.
    #[must_use]
    pub fn delivered_prefix(&self) -> Option<&'t str> {
        let (end, _) = self.sent.match_indices('/').nth(1).filter(|_| self.is_history())?;
        Some(&self.sent[..=end])
    }

    /// The topic or filter with the mount point, and without the prefix. Rules, limits and routing apply to it.
    #[must_use]
    #[inline]
    pub fn topic(&self) -> &str {
        &self.stored[self.topic_start..]
    }

    /// The prefix and the mounted topic, as a session stores them.
    #[must_use]
    pub fn stored(&self) -> &str {
        &self.stored
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTED_RESOLVER: Resolver<'_> = Resolver {
        mount_point: Some("m/"),
        queue_prefix: true,
        delayed_publish: true,
        stream_prefix: true,
        history_prefix: true,
    };

    #[test]
    fn the_mount_point_follows_the_prefix() {
        for (sent, topic, stored) in [
            ("#", "m/#", "m/#"),
            ("$SYS/#", "m/$SYS/#", "m/$SYS/#"),
            ("$share/g/+", "m/+", "$share/g/m/+"),
            ("$queue/a", "m/a", "$share/$queue/m/a"),
        ] {
            let name = MOUNTED_RESOLVER.filter(sent).expect("valid filter");
            assert_eq!((name.sent(), name.topic(), name.stored()), (sent, topic, stored));
            assert_eq!(Name::subscribed(stored).topic(), topic);
        }
        let name = MOUNTED_RESOLVER.filter("$history/s@-1h/a/#").expect("valid filter");
        assert_eq!((name.stream(), name.topic()), (Some(("s", Some("-1h"))), "m/a/#"));
        assert_eq!((name.delivered_prefix(), name.stored()), (Some("$history/s@-1h/"), "$history/s@-1h/m/a/#"));
        let name = MOUNTED_RESOLVER.topic("$delayed/5/a");
        assert_eq!((name.prefix(), name.topic(), name.stored()), (Prefix::Delay(5), "m/a", "$delayed/5/m/a"));
    }

    #[test]
    fn mounting_never_repairs_or_breaks_a_filter_unnoticed() {
        assert!(
            ["", "$share/g", "$share/g/", "$queue/", "a#"].iter().all(|sent| MOUNTED_RESOLVER.filter(sent).is_err())
        );
        assert!(Resolver { mount_point: Some("m"), ..MOUNTED_RESOLVER }.filter("#").is_err());
    }
}

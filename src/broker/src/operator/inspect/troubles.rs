//! Clients that are refused, are disconnected or lose messages. Alerts add up the counts of all nodes.

use crate::observe::incidents::address_without_port;
use crate::observe::notices::{self, Notice, PrefixNotice};
use crate::observe::reporting::report_connection_drops;
use crate::observe::trouble::Trouble;
use crate::operator::OperatorHandle;
use crate::operator::inspect::Streak;
use nightjar_diagnostics::{Cause, IncidentKind};
use serde::{Deserialize, Serialize};

/// How often one kind of trouble has happened to one client at one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Troubled {
    /// The kind of trouble.
    pub trouble: Trouble,
    /// The client ID, which may be unauthenticated, or the filter of a shared subscription. `None` if there is none, or
    /// several.
    pub name: Option<String>,
    /// The client's user, if any.
    pub user: Option<String>,
    /// The client's address, without the port.
    pub address: Option<String>,
    /// The topic or filter of the last occurrence, if any.
    pub topic: Option<String>,
    /// The reason for the last occurrence.
    pub reason: String,
    /// The number and times of the occurrences.
    pub streak: Streak,
}

impl OperatorHandle {
    /// The clients with incidents in the last ten minutes, once for each kind of trouble and cause.
    #[must_use]
    pub fn troubled_clients(&self) -> Vec<(Troubled, Cause)> {
        self.collect_connection_drops();
        let now = self.broker.clock.now();
        let mut found = Vec::new();
        self.broker.incidents.for_each_tally(|name, tally| {
            if !tally.streak.reaches(now) {
                return;
            }
            let last = &tally.last_incident;
            let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
            let troubled = Troubled {
                trouble: tally.trouble,
                name: text(name),
                user: last.user.as_deref().filter(|_| tally.is_one_user).map(str::to_owned),
                address: last.address.as_ref().map(address_without_port),
                topic: text(&last.topic).filter(|_| last.kind != IncidentKind::ConnectRefused),
                reason: last.reason().to_string(),
                streak: tally.streak,
            };
            found.push((troubled, last.reason.alert_category()));
        });
        found
    }

    /// The prefixes of other brokers that clients of this node use without effect.
    #[must_use]
    pub fn foreign_prefixes(&self) -> Vec<PrefixNotice> {
        notices::prefixes_in_use(&self.broker)
    }

    /// The clients of this node that have recently published control characters.
    #[must_use]
    pub fn control_character_publishers(&self) -> Vec<Notice> {
        notices::control_characters_in_use(&self.broker)
    }

    /// The number of messages dropped from stored queues. Every node of a cluster counts these same drops.
    #[must_use]
    pub fn stored_drops(&self) -> u64 {
        self.broker.incidents.stored_queue_drop_count()
    }

    /// Records the connections' dropped messages as incidents. Connections only count their drops until a query needs
    /// them.
    pub(super) fn collect_connection_drops(&self) {
        report_connection_drops(&self.broker);
    }
}

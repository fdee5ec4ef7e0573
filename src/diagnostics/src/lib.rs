//! Diagnostics as data: the broker's findings about a client or a topic, and the text of each finding.
//!
//! The broker builds the types, and the admin API formats and merges them. All decisions use the types, so a change of
//! wording changes no behaviour.
//!
//! | module | contents |
//! | --- | --- |
//! | `names` | client-chosen names and counts in a sentence |
//! | `cause` | why a client was refused or disconnected, and the advice for each cause |
//! | `queue` | the state of a queue |
//! | `delivery` | the checks between a topic and a subscriber |
//! | `finding` | the facts about a client, user, address or topic |
//! | `wording` | the text of each check and fact |
//! | `report` | findings as text, as nodes exchange them and the admin API returns them |

mod cause;
mod delivery;
mod finding;
mod names;
mod queue;
mod report;
mod wording;

pub use cause::{Cause, Reason};
pub use delivery::{Check, Delivery, Presence};
pub use finding::{
    Category, Denial, Fact, Finding, Findings, Incident, IncidentKind, Login, OtherReceivers, Permission, Publisher,
};
pub use names::{messages, named};
pub use queue::{Queue, WhenFull, queue_settings};
pub use report::{Report, Statement};
pub use wording::caveat_summary;

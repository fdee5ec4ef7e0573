//! The report: what happens to each option, and further notes.

use super::conf::Conf;
use nightjar_config::access;
use std::collections::BTreeSet;
use std::fmt;

/// How the import treats one of mosquitto's options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionOutcome {
    /// Nightjar behaves the same way.
    Honoured,
    /// Nightjar behaves similarly, but not identically.
    Changed,
    /// The option is not imported; the report says what to do instead.
    Unsupported,
}

impl fmt::Display for OptionOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Honoured => "honoured",
            Self::Changed => "changed",
            Self::Unsupported => "unsupported",
        })
    }
}

/// The report entry for one of mosquitto's options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The config file and line number of the option.
    pub location: String,
    /// The option's name in the file.
    pub option: String,
    /// What happens to the option.
    pub outcome: OptionOutcome,
    /// The corresponding setting, the reason for the outcome, or what to do instead.
    pub text: String,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}: {}", self.location, self.option, self.outcome, self.text)
    }
}

/// The import report: the outcome of each option, and further notes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// One entry for each option, in the order of the files.
    pub entries: Vec<Entry>,
    /// Notes that concern no single option.
    pub notes: Vec<String>,
    /// The entries and notes that change behaviour for clients: they are rejected or gain access, or messages are lost
    /// or rerouted.
    pub losses: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.entries.iter().try_for_each(|entry| writeln!(f, "{entry}"))?;
        self.notes.iter().try_for_each(|note| writeln!(f, "note: {note}"))
    }
}

/// Shortens the text and replaces control characters, which could come from values in the files and affect a terminal.
fn make_printable(text: String) -> String {
    let text = access::shorten(text);
    if text.contains(char::is_control) { text.replace(char::is_control, "\u{fffd}") } else { text }
}

/// The report under construction. Outcomes of options may be set in any order.
#[derive(Debug, Default)]
pub(super) struct ReportDraft {
    outcomes: Vec<Option<(OptionOutcome, String)>>,
    pub(super) notes: Vec<String>,
    /// The indices of the options to list in [`Report::losses`].
    loss_option_indices: BTreeSet<usize>,
    /// The notes to list in `Report::losses`.
    loss_notes: Vec<String>,
}

impl ReportDraft {
    /// Creates a draft with the fixed outcomes from the option table, and marks the options that later lines override.
    pub(super) fn new(conf: &Conf) -> Self {
        let outcomes = conf
            .options
            .iter()
            .map(|option| option.definition.fixed_outcome.map(|(outcome, text)| (outcome, text.to_owned())));
        let mut draft = Self { outcomes: outcomes.collect(), ..Self::default() };
        for group in conf.listeners.iter().chain(&conf.bridges).chain([&conf.global]) {
            for (at, successor) in conf.overridden_options(group) {
                let location = &conf.options[successor].location;
                draft.set_outcome(at, OptionOutcome::Changed, format!("{location} overrides this option"));
            }
        }
        draft
    }

    /// Sets the outcome of an option, unless it has one already.
    pub(super) fn set_outcome(&mut self, at: usize, outcome: OptionOutcome, text: impl Into<String>) {
        self.outcomes[at].get_or_insert_with(|| (outcome, text.into()));
    }

    /// Replaces the outcome of an option.
    pub(super) fn replace_outcome(&mut self, at: usize, outcome: OptionOutcome, text: impl Into<String>) {
        self.outcomes[at] = Some((outcome, text.into()));
    }

    /// Replaces the outcome of an option, and lists it in [`Report::losses`].
    pub(super) fn set_outcome_as_loss(&mut self, at: usize, outcome: OptionOutcome, text: impl Into<String>) {
        self.replace_outcome(at, outcome, text);
        self.loss_option_indices.insert(at);
    }

    pub(super) fn outcome(&self, at: usize) -> Option<(OptionOutcome, &str)> {
        self.outcomes[at].as_ref().map(|(outcome, text)| (*outcome, text.as_str()))
    }

    pub(super) fn is_loss(&self, at: usize) -> bool {
        self.loss_option_indices.contains(&at)
    }

    /// Adds a note, and lists it in [`Report::losses`].
    pub(super) fn add_loss_note(&mut self, text: impl Into<String>) {
        let text = make_printable(text.into());
        self.loss_notes.push(text.clone());
        self.add_note(text);
    }

    pub(super) fn add_note(&mut self, text: impl Into<String>) {
        let text = make_printable(text.into());
        if !self.notes.contains(&text) {
            self.notes.push(text);
        }
    }

    pub(super) fn finish(self, conf: &Conf) -> Report {
        let entry = |(option, outcome): (&super::conf::ConfOption, Option<(OptionOutcome, String)>)| {
            let (outcome, text) =
                outcome.unwrap_or((OptionOutcome::Unsupported, "Nightjar has no equivalent".to_owned()));
            let [location, option, text] = [option.location.to_string(), option.name.clone(), text].map(make_printable);
            Entry { location, option, outcome, text }
        };
        let entries: Vec<Entry> = conf.options.iter().zip(self.outcomes).map(entry).collect();
        let losses =
            self.loss_option_indices.iter().map(|&at| entries[at].to_string()).chain(self.loss_notes).collect();
        Report { entries, notes: self.notes, losses }
    }
}

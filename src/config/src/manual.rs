//! Generates the example config file and the manual's reference page from the settings tables.

use crate::Config;
use crate::effective::{Table, documented_tables};
use crate::setting::When;
use std::fmt::Write as _;

impl Config {
    /// An example config file that lists every key with its default and description.
    #[must_use]
    pub fn example() -> String {
        let mut text = String::from(
            "# Example configuration: every setting with its default. Omitted settings keep their defaults.\n\
             # Sizes and durations have units: \"64KiB\", \"2MB\"; \"500ms\", \"30s\", \"7d\".\n",
        );
        for table in documented_tables() {
            // Comment out the example bridge and stream, because the default configuration has neither.
            let off = if table.name.starts_with("bridges.") || table.name.starts_with("streams.") { "#" } else { "" };
            let _ = write!(text, "\n{}{off}[{}]\n", toml_comment(&table.description), table.name);
            for setting in table.settings {
                let about = format!("{}\nExpected: {}.", setting.description.trim(), setting.expected);
                let _ = write!(text, "{}{off}{} = {}\n\n", toml_comment(&about), setting.name(), setting.value);
            }
            text.truncate(text.trim_end().len());
            text.push('\n');
        }
        text
    }

    /// The manual's reference page of all settings.
    #[must_use]
    pub fn manual() -> String {
        let mut text = String::from(include_str!("manual.md"));
        let tables = documented_tables();
        let name = |table: &Table| table.name.replace("listeners.main", "listeners.NAME");
        let links = tables.iter().map(|table| {
            let name = name(table);
            format!("[`[{name}]`](#{})", name.replace('.', "").to_lowercase())
        });
        let _ = write!(text, "\n{}\n", links.collect::<Vec<_>>().join(" · "));
        for table in &tables {
            let name = name(table);
            let _ = write!(text, "\n## `[{name}]`\n\n{}\n", manual_paragraph(&table.description));
            for setting in &table.settings {
                let (key, value, expected) = (setting.name(), &setting.value, &setting.expected);
                let when = match setting.role.takes_effect {
                    When::Reload | When::ReloadIfStillEncrypted => "",
                    When::Restart => ". Takes effect after a restart",
                    When::DataDirectoryCreation => ". Takes effect when the data directory is created",
                    When::ClusterFormation => ". Takes effect when the cluster forms",
                };
                let about = manual_paragraph(setting.description) + &setting.role.describe();
                // Links and scripts depend on this heading, which has the full name of the setting.
                let _ =
                    write!(text, "\n### `{name}.{key}`\n\n{about}\n\nDefault: `{value}`. Values: {expected}{when}.\n");
            }
        }
        text
    }
}

/// Formats doc lines as a paragraph of the manual, and turns page names into links.
fn manual_paragraph(text: &str) -> String {
    let text = join_lines(text);
    let mut parts = text.split("docs/");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |linked, part| match part.split_once(".md") {
        Some((page, rest)) => format!("{linked}[{page}.md]({page}.md){rest}"),
        None => format!("{linked}docs/{part}"),
    })
}

/// Joins doc lines into one paragraph.
fn join_lines(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Wraps text into TOML comment lines of at most 100 characters.
fn toml_comment(text: &str) -> String {
    let mut lines = String::new();
    for paragraph in text
        .split("\nExpected")
        .enumerate()
        .map(|(part, text)| if part == 0 { text.to_owned() } else { format!("Expected{text}") })
    {
        let mut line = String::from("#");
        for word in paragraph.split_whitespace() {
            if line.chars().count() + 1 + word.chars().count() > 100 {
                let _ = writeln!(lines, "{line}");
                line = String::from("#");
            }
            let _ = write!(line, " {word}");
        }
        let _ = writeln!(lines, "{line}");
    }
    lines
}

//! The dashboard's files, embedded in the binary. They need no build step and load no external resources.

/// A file of the dashboard.
#[derive(Debug, Clone, Copy)]
pub struct Asset {
    /// The URL path.
    pub path: &'static str,
    /// The value of `Content-Type`.
    pub content_type: &'static str,
    /// The file's content.
    pub text: &'static str,
}

macro_rules! asset {
    ($kind:ident, $file:literal) => {
        asset!($kind, $file, concat!("/page/", $file))
    };
    ($kind:ident, $file:literal, $path:expr) => {
        Asset { path: $path, content_type: $kind, text: include_str!(concat!("page/", $file)) }
    };
}

const HTML_CONTENT_TYPE: &str = "text/html; charset=utf-8";
const CSS_CONTENT_TYPE: &str = "text/css; charset=utf-8";
const JS_CONTENT_TYPE: &str = "text/javascript; charset=utf-8";
const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";
const SVG_CONTENT_TYPE: &str = "image/svg+xml";

/// All files of the dashboard. They work with the content security policy `default-src 'self'`.
pub(crate) const ASSETS: &[Asset] = &[
    asset!(HTML_CONTENT_TYPE, "index.html", "/"),
    asset!(CSS_CONTENT_TYPE, "style.css"),
    asset!(SVG_CONTENT_TYPE, "icon.svg"),
    asset!(JS_CONTENT_TYPE, "accounts.js"),
    asset!(JS_CONTENT_TYPE, "alerts.js"),
    asset!(JS_CONTENT_TYPE, "api.js"),
    asset!(JS_CONTENT_TYPE, "app.js"),
    asset!(JS_CONTENT_TYPE, "attention.js"),
    asset!(JS_CONTENT_TYPE, "audit.js"),
    asset!(JS_CONTENT_TYPE, "backups.js"),
    asset!(JS_CONTENT_TYPE, "bans.js"),
    asset!(JS_CONTENT_TYPE, "bridge-form.js"),
    asset!(JS_CONTENT_TYPE, "bridge-kinds.js"),
    asset!(JS_CONTENT_TYPE, "bridge-rules.js"),
    asset!(JS_CONTENT_TYPE, "bridge-test.js"),
    asset!(JS_CONTENT_TYPE, "bridges.js"),
    asset!(JS_CONTENT_TYPE, "client.js"),
    asset!(JS_CONTENT_TYPE, "config.js"),
    asset!(JS_CONTENT_TYPE, "connect.js"),
    asset!(JS_CONTENT_TYPE, "console.js"),
    asset!(JS_CONTENT_TYPE, "csv.js"),
    asset!(JS_CONTENT_TYPE, "dead-letters.js"),
    asset!(JS_CONTENT_TYPE, "delayed.js"),
    asset!(JS_CONTENT_TYPE, "devices.js"),
    asset!(JS_CONTENT_TYPE, "format.js"),
    asset!(JS_CONTENT_TYPE, "forms.js"),
    asset!(JS_CONTENT_TYPE, "history.js"),
    asset!(JS_CONTENT_TYPE, "lists.js"),
    asset!(JS_CONTENT_TYPE, "local-node.js"),
    asset!(JS_CONTENT_TYPE, "login.js"),
    asset!(JS_CONTENT_TYPE, "mqtt.js"),
    asset!(JS_CONTENT_TYPE, "nodes.js"),
    asset!(JS_CONTENT_TYPE, "notifications.js"),
    asset!(JS_CONTENT_TYPE, "overview.js"),
    asset!(JS_CONTENT_TYPE, "payload.js"),
    asset!(JS_CONTENT_TYPE, "plot.js"),
    asset!(JS_CONTENT_TYPE, "properties.js"),
    asset!(JS_CONTENT_TYPE, "queues.js"),
    asset!(JS_CONTENT_TYPE, "range.js"),
    asset!(JS_CONTENT_TYPE, "reload.js"),
    asset!(JS_CONTENT_TYPE, "replays.js"),
    asset!(JS_CONTENT_TYPE, "retained.js"),
    asset!(JS_CONTENT_TYPE, "story.js"),
    asset!(JS_CONTENT_TYPE, "stream-form.js"),
    asset!(JS_CONTENT_TYPE, "streams.js"),
    asset!(JS_CONTENT_TYPE, "topic-history.js"),
    asset!(JS_CONTENT_TYPE, "topic-messages.js"),
    asset!(JS_CONTENT_TYPE, "topic-plot.js"),
    asset!(JS_CONTENT_TYPE, "topic.js"),
    asset!(JS_CONTENT_TYPE, "trace.js"),
    asset!(JS_CONTENT_TYPE, "tree.js"),
    asset!(JS_CONTENT_TYPE, "ui.js"),
    asset!(JS_CONTENT_TYPE, "upgrade.js"),
    asset!(JS_CONTENT_TYPE, "user-import.js"),
    asset!(JS_CONTENT_TYPE, "edits.js"),
    asset!(JS_CONTENT_TYPE, "names-field.js"),
    asset!(JS_CONTENT_TYPE, "users.js"),
    // Unmodified release files. `docs/dev/dependencies.md` describes how to update them.
    asset!(JS_CONTENT_TYPE, "uPlot.esm.js"),
    asset!(CSS_CONTENT_TYPE, "uPlot.min.css"),
    asset!(TEXT_CONTENT_TYPE, "uPlot.LICENSE.txt"),
];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::collections::BTreeSet;

    fn asset_file_name(asset: &Asset) -> &'static str {
        asset.path.strip_prefix("/page/").unwrap_or("index.html")
    }

    #[test]
    fn every_file_in_the_directory_is_served_once() {
        let directory = "src/page";
        let on_disk: BTreeSet<String> =
            std::fs::read_dir(directory).unwrap().map(|f| f.unwrap().file_name().into_string().unwrap()).collect();
        let served: BTreeSet<String> = ASSETS.iter().map(|a| asset_file_name(a).to_owned()).collect();
        assert_eq!(on_disk, served);
        assert_eq!(served.len(), ASSETS.len());
    }

    #[test]
    fn every_referenced_file_is_served() {
        let mut named = 0;
        for asset in ASSETS {
            let before = if asset.path == "/" { "\"page/" } else { "from './" };
            for rest in asset.text.split(before).skip(1) {
                let name = rest.split(['"', '\'']).next().unwrap();
                assert!(ASSETS.iter().any(|a| asset_file_name(a) == name), "{} names {name}", asset.path);
                named += 1;
            }
        }
        assert!(named > ASSETS.len());
    }

    /// The API describes only the settings of existing bridges, so the form for a new one needs the names.
    #[test]
    fn the_bridge_form_masks_every_secret() {
        let line = format!("const SECRET_KEY = /^({})$/;", nightjar_config::Bridge::secret_names().join("|"));
        assert!(include_str!("page/bridge-form.js").contains(&line), "bridge-form.js needs this line: {line}");
    }

    #[test]
    fn every_bridge_state_has_an_icon() {
        let script = ASSETS.iter().find(|asset| asset_file_name(asset) == "bridges.js").unwrap().text;
        let (_, icons) = script.split_once("const STATES = {").unwrap();
        let icons = icons.split_once("};").unwrap().0;
        for state in crate::model::BRIDGE_STATES {
            assert!(icons.contains(&format!(" {state}: [")), "{state} has none");
        }
    }

    #[test]
    fn the_page_uses_no_raw_markup_and_no_external_resources() {
        for asset in ASSETS {
            for banned in
                ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "style=\"", "url("]
            {
                assert!(!asset.text.contains(banned), "{} has {banned}", asset.path);
            }
            // The library is long, and its comments contain links.
            if asset.path == "/page/uPlot.esm.js" {
                continue;
            }
            let text = asset.text.replace("http://www.w3.org/2000/svg", "");
            assert!(!text.contains("http://") && !text.contains("https://"), "{} names another place", asset.path);
            assert!(asset.text.lines().count() < 500, "{} is too long", asset.path);
        }
        assert!(!ASSETS[0].text.contains("<script>") && !ASSETS[0].text.contains("<style>"));
    }
}

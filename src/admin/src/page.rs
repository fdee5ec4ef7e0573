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

const HTML: &str = "text/html; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const IMAGE: &str = "image/svg+xml";

/// All files. They work with the content security policy `default-src 'self'`.
pub const ASSETS: &[Asset] = &[
    asset!(HTML, "index.html", "/"),
    asset!(STYLE, "style.css"),
    asset!(IMAGE, "icon.svg"),
    asset!(SCRIPT, "accounts.js"),
    asset!(SCRIPT, "alerts.js"),
    asset!(SCRIPT, "api.js"),
    asset!(SCRIPT, "app.js"),
    asset!(SCRIPT, "attention.js"),
    asset!(SCRIPT, "audit.js"),
    asset!(SCRIPT, "bridge-form.js"),
    asset!(SCRIPT, "bridge-kinds.js"),
    asset!(SCRIPT, "bridge-test.js"),
    asset!(SCRIPT, "bridges.js"),
    asset!(SCRIPT, "client.js"),
    asset!(SCRIPT, "config.js"),
    asset!(SCRIPT, "console.js"),
    asset!(SCRIPT, "csv.js"),
    asset!(SCRIPT, "dead-letters.js"),
    asset!(SCRIPT, "devices.js"),
    asset!(SCRIPT, "format.js"),
    asset!(SCRIPT, "forms.js"),
    asset!(SCRIPT, "history.js"),
    asset!(SCRIPT, "lists.js"),
    asset!(SCRIPT, "local-node.js"),
    asset!(SCRIPT, "login.js"),
    asset!(SCRIPT, "mqtt.js"),
    asset!(SCRIPT, "nodes.js"),
    asset!(SCRIPT, "notifications.js"),
    asset!(SCRIPT, "overview.js"),
    asset!(SCRIPT, "payload.js"),
    asset!(SCRIPT, "plot.js"),
    asset!(SCRIPT, "queues.js"),
    asset!(SCRIPT, "range.js"),
    asset!(SCRIPT, "reload.js"),
    asset!(SCRIPT, "replays.js"),
    asset!(SCRIPT, "retained.js"),
    asset!(SCRIPT, "story.js"),
    asset!(SCRIPT, "stream-form.js"),
    asset!(SCRIPT, "streams.js"),
    asset!(SCRIPT, "topic-history.js"),
    asset!(SCRIPT, "topic.js"),
    asset!(SCRIPT, "trace.js"),
    asset!(SCRIPT, "tree.js"),
    asset!(SCRIPT, "ui.js"),
    asset!(SCRIPT, "users.js"),
];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::collections::BTreeSet;

    fn file(asset: &Asset) -> &'static str {
        asset.path.strip_prefix("/page/").unwrap_or("index.html")
    }

    #[test]
    fn every_file_in_the_directory_is_served_once() {
        let directory = "src/page";
        let on_disk: BTreeSet<String> =
            std::fs::read_dir(directory).unwrap().map(|f| f.unwrap().file_name().into_string().unwrap()).collect();
        let served: BTreeSet<String> = ASSETS.iter().map(|a| file(a).to_owned()).collect();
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
                assert!(ASSETS.iter().any(|a| file(a) == name), "{} names {name}", asset.path);
                named += 1;
            }
        }
        assert!(named > ASSETS.len());
    }

    #[test]
    fn every_bridge_state_has_an_icon() {
        let script = ASSETS.iter().find(|asset| file(asset) == "bridges.js").unwrap().text;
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
            let text = asset.text.replace("http://www.w3.org/2000/svg", "");
            assert!(!text.contains("http://") && !text.contains("https://"), "{} names another place", asset.path);
            assert!(asset.text.lines().count() < 500, "{} is too long", asset.path);
        }
        assert!(!ASSETS[0].text.contains("<script>") && !ASSETS[0].text.contains("<style>"));
    }
}

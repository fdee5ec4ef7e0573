//! Builds the HTTP requests that send a notice to a webhook.

use crate::diagnostics::alerts::Severity;
use crate::diagnostics::notices::Notice;
use nightjar_base::fnv1a;
use nightjar_expression::Input;
use nightjar_policy::Direction;
use nightjar_sink::BodyExpression;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The maximum length of a notification's text. ntfy treats a message of more than 4,096 bytes as an attachment.
const MAX_TEXT_BYTES: usize = 3_000;
/// Shorter parts of a URL are not masked in responses, because they occur in ordinary words.
const MIN_URL_SECRET_BYTES: usize = 8;
/// Shorter strings in `body` are masked only if they have a digit. Others are usually field names, which explain an error.
const MIN_BODY_SECRET_BYTES: usize = 20;

type Headers = Vec<(&'static str, String)>;

/// The format of a webhook's requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "WebhookFormat"))]
#[serde(rename_all = "lowercase")]
pub(crate) enum Format {
    /// The JSON object that is also published over MQTT.
    #[default]
    Json,
    /// A message for a Slack incoming webhook.
    Slack,
    /// A message for an ntfy topic.
    Ntfy,
}

/// A destination for notices. This is a stored format.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Webhook {
    /// The `http://` or `https://` URL that receives the POST requests.
    pub(crate) url: String,
    /// The format of the requests. The default is `json`.
    #[serde(default)]
    pub(crate) format: Format,
    /// The lowest severity that is sent. The default is `warning`.
    #[serde(default = "lowest_severity")]
    pub(crate) severity: Severity,
    /// The value of the `Authorization` header, such as `Bearer …`.
    #[serde(default)]
    pub(crate) authorization: Option<String>,
    /// An expression whose result replaces the request body. Its variable `payload` is the object of the format `json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) body: Option<String>,
}

fn lowest_severity() -> Severity {
    Severity::Warning
}

impl Notice {
    /// The title of the notification. It contains no text from clients, so it is a valid HTTP header value.
    fn title(&self) -> String {
        let severity = if self.alert.severity == Severity::Critical { "critical alert" } else { "warning" };
        format!("Nightjar: {severity} {} {}", self.alert.kind, self.state())
    }

    fn description(&self, sender: &str) -> String {
        let alert = &self.alert;
        let node = alert.node.as_ref().map(|node| format!("{node}: ")).unwrap_or_default();
        let mut text = match self.announces_start() {
            true => format!("{node}{}\n{}", alert.text, alert.next),
            false => format!("No longer true: {node}{}", alert.text),
        };
        text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        format!("{text}\nBegan at {}. Sent by {sender}.", self.began_at)
    }

    /// Builds the notice's JSON object. It is published over MQTT, and sent to webhooks with the format `json`.
    pub(crate) fn to_event(&self, sender: &str) -> Value {
        let id = fnv1a(format!("{}/{}/{}", self.key, self.number, self.began_at).as_bytes());
        json!({
            "id": format!("{id:016x}"), "state": self.state(), "at": self.at, "began_at": self.began_at,
            "sender": sender, "text": format!("{}\n{}", self.title(), self.description(sender)), "alert": self.alert,
        })
    }
}

impl Webhook {
    /// The headers and the body of the request for a notice. `None` if the `body` expression skips the notice.
    pub(crate) fn build_request(&self, notice: &Notice, sender: &str) -> Result<Option<(Headers, Vec<u8>)>, String> {
        let (mut headers, body) = self.format_request(notice, sender);
        let Some(expression) = BodyExpression::compile(self.body.as_deref())? else {
            return Ok(Some((headers, body.into())));
        };
        let (topic, event) = (format!("$SYS/broker/alerts/{}", notice.alert.kind), notice.to_event(sender).to_string());
        let input = Input {
            topic: &topic,
            payload: event.as_bytes(),
            properties: &[],
            retain: false,
            arrival_ns: notice.at.0.0.saturating_mul(1_000_000),
            direction: Direction::Out,
        };
        Ok(expression.evaluate(input)?.map(|(body, content_type)| {
            headers.retain(|(name, _)| *name != "Content-Type");
            headers.push(("Content-Type", content_type.to_owned()));
            (headers, body)
        }))
    }

    /// The texts to mask if a response repeats them.
    pub(crate) fn secrets(&self) -> impl Iterator<Item = &str> {
        let address = self.url.split_once("://").unwrap_or_default().1;
        let resource = address.find(['/', '?']).map_or("", |start| &address[start..]);
        let path_and_query = resource.split('?').filter(|part| part.len() > 1);
        let url_parts = resource.split(['/', '?', '&', '=']).filter(|part| part.len() >= MIN_URL_SECRET_BYTES);
        let credentials = self.authorization.iter().filter_map(|value| value.rsplit(' ').next());
        let strings = self.body.iter().flat_map(|body| body.split(['\'', '"']));
        let resembles_key =
            |part: &str| part.len() >= MIN_URL_SECRET_BYTES && part.contains(|c: char| c.is_ascii_digit());
        credentials
            .chain(strings.filter(move |part| part.len() >= MIN_BODY_SECRET_BYTES || resembles_key(part)))
            .chain(path_and_query)
            .chain(url_parts)
    }

    fn format_request(&self, notice: &Notice, sender: &str) -> (Headers, String) {
        let json_type = vec![("Content-Type", "application/json".to_owned())];
        let (mut headers, body) = match self.format {
            Format::Json => (json_type, notice.to_event(sender).to_string()),
            Format::Slack => {
                // Escape `&`, `<` and `>`. Slack uses them for links and mentions, and the text may contain a
                // client-chosen ID.
                let text = format!("{}\n{}", notice.title(), notice.description(sender));
                let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
                (json_type, json!({"text": text, "mrkdwn": false}).to_string())
            }
            Format::Ntfy => {
                let (priority, tag) = match (notice.announces_start(), notice.alert.severity) {
                    (true, Severity::Critical) => ("urgent", "rotating_light"),
                    (true, Severity::Warning) => ("default", "warning"),
                    (false, _) => ("low", "white_check_mark"),
                };
                let headers = [("Content-Type", "text/plain; charset=utf-8"), ("Priority", priority), ("Tags", tag)];
                let headers = headers.into_iter().map(|(name, value)| (name, value.to_owned()));
                (headers.chain([("Title", notice.title())]).collect(), notice.description(sender))
            }
        };
        headers.extend(self.authorization.clone().map(|value| ("Authorization", value)));
        (headers, body)
    }

    /// Returns the webhook's URL with everything after the host masked, because that part is usually its only secret.
    pub(crate) fn masked_url(&self) -> String {
        let (scheme, rest) = self.url.split_once("://").unwrap_or_default();
        format!("{scheme}://{}/***", rest.split(['/', '?', '#']).next().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnostics::alerts::alert;
    use nightjar_base::Wall;
    use nightjar_broker::inspect::Time;

    #[test]
    fn client_id_cannot_inject_markup_or_headers() {
        let alert = alert("client_refused", "<!channel> & \r\nTitle: x", "");
        let at = Time(Wall(0));
        let notice = Notice { key: String::new(), number: 1, at, began_at: at, alert, undelivered: [].into() };
        let url = "https://chat.example?token=secret".to_owned();
        let webhook =
            Webhook { url, format: Format::Slack, severity: Severity::Warning, authorization: None, body: None };
        assert!(webhook.format_request(&notice, "n1").1.contains("&lt;!channel&gt; &amp;"));
        assert_eq!(webhook.masked_url(), "https://chat.example/***");
        let (headers, body) = Webhook { format: Format::Ntfy, ..webhook }.format_request(&notice, "n1");
        assert!(body.contains("<!channel>") && headers.iter().all(|(_, value)| !value.contains("channel")));
    }
}

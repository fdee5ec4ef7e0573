//! Namespaces for client IDs. Internally, a tenant's client `ID` is named `$tenant/NAMESPACE:ID`.

const TENANT_PREFIX: &str = "$tenant/";

/// The ID under which the broker knows a client in a namespace.
#[must_use]
pub fn qualified_client_id(namespace: &str, sent: &str) -> String {
    format!("{TENANT_PREFIX}{}:{sent}", namespace.replace('%', "%25").replace(':', "%3A"))
}

/// The client ID as the client sent it, without a namespace. Rules, placeholders and login services use this form.
#[must_use]
pub fn sent_client_id(client_id: &str) -> &str {
    client_id.strip_prefix(TENANT_PREFIX).and_then(|rest| rest.split_once(':')).map_or(client_id, |(_, sent)| sent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_client_id_reaches_another_namespace() {
        let pairs = [("a", "b:c"), ("a:b", "c"), ("a%3Ab", "c")];
        let ids = pairs.map(|(namespace, sent)| qualified_client_id(namespace, sent));
        assert!(ids[0] != ids[1] && ids[1] != ids[2]);
        assert_eq!(ids.each_ref().map(|id| sent_client_id(id)), pairs.map(|(_, sent)| sent));
    }
}

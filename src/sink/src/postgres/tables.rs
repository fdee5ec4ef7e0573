//! Finds and creates tables. The caller must be in a transaction.

use tokio_postgres::{Client, Error};

const PROGRESS_TABLE: &str = "nightjar_progress";

/// A query for the roles that default privileges have given access to the new table `$1`.
const GRANTEES_QUERY: &str = "select distinct case grantee when 0 then 'public' else grantee::regrole::text end \
    from pg_class, aclexplode(relacl) where oid = to_regclass($1::text) and grantee <> relowner";

/// A query for the possible names of the progress table, best first, and whether each exists. `$1` is the table of the
/// messages.
const PROGRESS_TABLES_QUERY: &str = "select quote_ident(nspname) || '.nightjar_progress', progress.oid is not null \
    from pg_namespace space \
    left join pg_class progress on progress.relnamespace = space.oid and progress.relname = 'nightjar_progress' \
    left join pg_class messages on messages.relnamespace = space.oid and messages.oid = to_regclass($1::text) \
    where (messages.oid is not null or nspname = any(current_schemas(false)) \
        or (pg_get_userbyid(nspowner) = current_user and nspname !~ '^(pg_|information_schema$)')) \
    and has_schema_privilege(space.oid, 'usage') \
    and coalesce(has_table_privilege(progress.oid, 'select') and has_table_privilege(progress.oid, 'update'), \
        has_schema_privilege(space.oid, 'create')) \
    order by progress.oid is null, messages.oid is null, array_position(current_schemas(false), nspname), nspname";

pub(super) fn quote_table_name(name: &str) -> String {
    name.split('.').map(|part| format!("\"{}\"", part.replace('"', "\"\""))).collect::<Vec<_>>().join(".")
}

/// Creates a table that only its owner can use. Supabase, for example, grants new tables to its public API by default.
pub(super) async fn create_if_missing(client: &Client, quoted_name: &str, columns: &str) -> Result<(), Error> {
    // `IF NOT EXISTS` would need the CREATE privilege even for an existing table.
    if client.query_one("select to_regclass($1::text) is null", &[&quoted_name]).await?.try_get(0)? {
        client.batch_execute(&format!("create table {quoted_name} ({columns})")).await?;
        for row in client.query(GRANTEES_QUERY, &[&quoted_name]).await? {
            client.batch_execute(&format!("revoke all on {quoted_name} from {}", row.try_get::<_, &str>(0)?)).await?;
        }
    }
    Ok(())
}

/// The quoted name of the progress table. A table that has the bridge's row is always preferred.
pub(super) async fn find_progress_table(
    client: &Client,
    messages: Option<&str>,
    bridge: &str,
    broker: &str,
) -> Result<String, Error> {
    let candidates = client.query(PROGRESS_TABLES_QUERY, &[&messages.map(quote_table_name)]).await?;
    for candidate in &candidates {
        let name: String = candidate.try_get(0)?;
        let select = format!("select from {name} where bridge = $1 and broker = $2");
        if candidate.try_get(1)? && client.execute(&select, &[&bridge, &broker]).await? > 0 {
            return Ok(name);
        }
    }
    // Without a candidate, the server's error for the plain name tells which privilege is missing.
    candidates.first().map_or(Ok(PROGRESS_TABLE.to_owned()), |candidate| candidate.try_get(0))
}

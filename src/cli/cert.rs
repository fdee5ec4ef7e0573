//! `nightjar cert`: issues, renews, revokes and shows certificates for servers, devices and cluster nodes.

use super::{Failure, input_path_parser};
use clap::{Args, Subcommand};
use nightjar_base::Wall;
use nightjar_config::is_host;
use nightjar_platform::clock::Clock;
use nightjar_platform::{access, atomic_file};
use nightjar_telemetry::escape;
use nightjar_transport::certificate::{self, CertificateSummary};
use nightjar_transport::certificates;
use nightjar_transport::dev_certificates::{Authority, Purpose};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use std::collections::BTreeSet;
use std::fmt::{Display, Write as _};
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// The subcommands of `nightjar cert`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Generate a certificate authority (CA), a server certificate and a client certificate. An existing CA is kept
    Dev {
        /// The output directory, which is created if necessary
        dir: PathBuf,
        /// A host name or IP address for the server certificate, in addition to localhost; can be repeated
        #[arg(long, value_name = "NAME")]
        name: Vec<String>,
        /// The common name of the client certificate. If the directory has a CA, add only NAME.crt and NAME.key
        #[arg(long, value_name = "NAME")]
        client: Option<String>,
        /// Generate a cluster node certificate for HOST instead, and a cluster CA if the directory has none;
        /// can be repeated
        #[arg(long, value_name = "HOST", value_parser = parse_host, conflicts_with_all = ["name", "client"])]
        node: Vec<String>,
        /// With --node: add the DNS discovery name (cluster.dns without the port) to each certificate
        #[arg(long, value_name = "NAME", value_parser = parse_host, requires = "node")]
        dns: Option<String>,
        /// Generate a new CA even if one exists. It does not trust any certificate of the old CA
        #[arg(long)]
        new_authority: bool,
        #[command(flatten)]
        lifetime: Lifetime,
        /// Overwrite existing files. Without --name, the server certificate keeps its names
        #[arg(long)]
        force: bool,
    },
    /// Sign a certificate signing request (CSR), so that the private key stays on its device
    Sign {
        /// The directory with ca.crt and ca.key, which gets the certificate as COMMON_NAME.crt
        dir: PathBuf,
        /// The request in PEM; - for standard input
        #[arg(value_parser = input_path_parser())]
        request: PathBuf,
        /// Issue a server certificate instead of a client certificate
        #[arg(long)]
        server: bool,
        /// An alternative name; can be repeated [default: none for a client, those of the request for a server]
        #[arg(long, value_name = "NAME")]
        name: Vec<String>,
        #[command(flatten)]
        lifetime: Lifetime,
        /// Overwrite an existing certificate
        #[arg(long)]
        force: bool,
    },
    /// Replace certificates by new ones with the same keys and names
    Renew {
        /// The directory with the CA that has issued them
        dir: PathBuf,
        /// The certificates of servers, clients or nodes, or that of the CA itself
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Add a certificate to the revocation list ca.crl
    Revoke {
        /// The directory with ca.crt and ca.key
        dir: PathBuf,
        /// The certificate to revoke
        #[arg(value_parser = input_path_parser())]
        file: PathBuf,
    },
    /// Show the subject, issuer, names and expiry of each certificate in a file
    Show {
        /// The PEM file; - for standard input
        #[arg(value_parser = input_path_parser())]
        file: PathBuf,
    },
}

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Lifetime {
    /// The lifetime in days [default: 825, or the previous lifetime for a renewal]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=36_500))]
    days: Option<u16>,
}

/// Runs the command.
pub(super) fn run(command: &Command) -> Result<(), Failure> {
    match command {
        Command::Dev { dir, name, client, node, force, new_authority, lifetime, .. } if node.is_empty() => {
            let existing = if *new_authority { None } else { load_valid_authority(dir, "ca", "crt")? };
            match (existing, client) {
                (Some(authority), Some(client)) if name.is_empty() => {
                    issue_client_certificate(dir, &authority.with_lifetime(lifetime.days), client, *force)
                }
                (None, Some(client)) if !*new_authority => {
                    eprintln!(
                        "note: {} has no CA, so a new one signs client.crt for {}",
                        dir.display(),
                        escape(client)
                    );
                    issue_dev_certificates(dir, None, name, Some(client), *lifetime, *force)
                }
                (existing, client) => issue_dev_certificates(dir, existing, name, client.as_deref(), *lifetime, *force),
            }
        }
        Command::Revoke { dir, file } => revoke_certificate(dir, file),
        Command::Sign { dir, request, server, name, lifetime, force } => {
            let authority = load_valid_authority(dir, "ca", "crt")?.ok_or_else(|| missing_authority(dir))?;
            let purpose = if *server { Purpose::Server } else { Purpose::Client };
            let signed = authority.with_lifetime(lifetime.days).sign_request(&read_text(request)?, purpose, name);
            let (name, certificate) = signed.map_err(|why| failure_at(request, why))?;
            let file = format!("{}.crt", file_name_for(&name)?);
            write_files(dir, &[(file.clone(), certificate, 0o644)], *force)?;
            super::print(&format!("Created {file} in {}:\n", dir.display()))?;
            show_certificates(&dir.join(file))
        }
        Command::Renew { dir, files, lifetime } => {
            files.iter().try_for_each(|file| renew_certificate(dir, file, *lifetime))
        }
        Command::Dev { dir, node, dns, force, new_authority, lifetime, .. } => {
            issue_node_certificates(dir, node, dns.as_deref(), *new_authority, *lifetime, *force)
        }
        Command::Show { file } => show_certificates(file),
    }
}

/// The loopback host name and addresses.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// The file name of the cluster CA, without the extension.
const CLUSTER_CA_NAME: &str = "cluster-ca";
/// The file with both versions of each renewed certificate. They share a key, so they must be revoked together.
const RENEWALS_FILE: &str = "ca.renewals";

const EXPIRED_CA: &str = "the CA certificate has expired: renew it first with `nightjar cert renew`";

/// Parses a node's host, which is also used in its file names.
fn parse_host(text: &str) -> Result<String, String> {
    match text {
        CLUSTER_CA_NAME => Err("this name is reserved for the files of the cluster CA".to_owned()),
        text if is_host(text) => Ok(text.to_owned()),
        _ => Err("expected a host name or an IP address".to_owned()),
    }
}

/// A file to write: its name, text and mode.
type OutputFile = (String, String, u32);

/// Issues a server and a client certificate. Issues only the server certificate if the CA already exists, host names
/// are given and `client` is not.
fn issue_dev_certificates(
    dir: &Path,
    existing: Option<Authority>,
    names: &[String],
    client: Option<&str>,
    lifetime: Lifetime,
    force: bool,
) -> Result<(), Failure> {
    let needs_client = existing.is_none() || names.is_empty() || client.is_some();
    let previous = || certificate::summarize(certificates("certificate", &dir.join("server.crt")).ok()?.first()?).ok();
    let names =
        if names.is_empty() { previous().map(|summary| summary.names).unwrap_or_default() } else { names.to_vec() };
    let local = LOOPBACK_NAMES.iter().filter(|local| !names.iter().any(|name| name == *local));
    let names: Vec<String> = names.iter().cloned().chain(local.map(|&name| name.to_owned())).collect();
    let mut files = Vec::new();
    let authority =
        existing.map_or_else(|| create_authority("Nightjar development CA", "ca", "crt", &mut files), Ok)?;
    let authority = authority.with_lifetime(lifetime.days);
    let server = authority.server(&names).map_err(generation_failure)?;
    files.extend(certificate_files("server", "crt", server.certificate, server.key));
    if needs_client {
        let client = authority.client(client.unwrap_or("client"), &[]).map_err(generation_failure)?;
        files.extend(certificate_files("client", "crt", client.certificate, client.key));
    }
    write_files(dir, &files, force)?;
    let created = match files.iter().filter_map(|(name, ..)| name.strip_suffix(".crt")).collect::<Vec<_>>()[..] {
        [ref first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        ref only => only.concat(),
    };
    let dir = dir.display();
    super::print(&format!(
        "Created {created} (.crt and .key) in {dir}. The server certificate is valid for {}\n\nTry it:\n  \
         nightjar serve --set listeners.tls.address=127.0.0.1:8883 \\\n    \
         --set listeners.tls.certificate={dir}/server.crt --set listeners.tls.key={dir}/server.key\n  \
         mosquitto_pub -p 8883 --cafile {dir}/ca.crt -t hello -m world\n  \
         openssl s_client -connect 127.0.0.1:8883 -CAfile {dir}/ca.crt\n",
        names.join(", ")
    ))
}

/// The name of the files for a common name, without the extension.
fn file_name_for(name: &str) -> Result<String, Failure> {
    let file = name.replace(|character: char| !character.is_alphanumeric() && !"-_.@".contains(character), "_");
    if ["", "ca", "server", CLUSTER_CA_NAME].contains(&&*file.to_ascii_lowercase()) {
        return Err(Failure::Other(format!("the name {name:?} is reserved; choose another one").into()));
    }
    Ok(file)
}

/// Issues an additional client certificate.
fn issue_client_certificate(dir: &Path, authority: &Authority, name: &str, force: bool) -> Result<(), Failure> {
    let file = file_name_for(name)?;
    let signed = authority.client(name, &[]).map_err(generation_failure)?;
    write_files(dir, &certificate_files(&file, "crt", signed.certificate, signed.key), force)?;
    super::print(&format!("Created {file}.crt and {file}.key in {}, signed by its ca.crt.\n", dir.display()))
}

fn renew_certificate(dir: &Path, file: &Path, lifetime: Lifetime) -> Result<(), Failure> {
    let text = read_text(file)?;
    // The rest of the file may be a chain or a key.
    let end = "-----END CERTIFICATE-----";
    let (first, rest) = text.split_once(end).ok_or_else(|| failure_at(file, "expected a PEM certificate"))?;
    let start = first.rfind("-----BEGIN").unwrap_or_default();
    let old = format!("{}{end}\n", &first[start..]);
    let (authority, list) =
        match load_authority(dir, CLUSTER_CA_NAME, "pem")?.filter(|cluster| cluster.has_issued(&old)) {
            Some(cluster) => (cluster, None),
            None => (
                load_authority(dir, "ca", "crt")?.ok_or_else(|| missing_authority(dir))?,
                read_optional_text(&dir.join("ca.crl"))?,
            ),
        };
    if authority.has_expired() && !authority.certificate().contains(old.trim_end()) {
        return Err(failure_at(dir, EXPIRED_CA));
    }
    let new =
        authority.with_lifetime(lifetime.days).renew(&old, list.as_deref()).map_err(|why| failure_at(file, why))?;
    let renewals = dir.join(RENEWALS_FILE);
    let recorded = fs::OpenOptions::new().append(true).create(true).open(&renewals);
    recorded
        .and_then(|mut log| log.write_all((old + &new).as_bytes()))
        .map_err(|error| failure_at(&renewals, error))?;
    let replace = || {
        // Replace the target of a link, and keep the mode in case the file contains a key.
        let (path, permissions) = (file.canonicalize()?, fs::metadata(file)?.permissions());
        atomic_file::write_atomic(&path, [&first[..start], new.trim_end(), rest].concat().as_bytes())?;
        fs::set_permissions(&path, permissions)
    };
    replace().map_err(|error: std::io::Error| failure_at(file, error))?;
    super::print(&format!("Renewed {}:\n", file.display()))?;
    show_certificates(file)
}

fn revoke_certificate(dir: &Path, file: &Path) -> Result<(), Failure> {
    let authority = load_valid_authority(dir, "ca", "crt")?.ok_or_else(|| missing_authority(dir))?;
    let path = dir.join("ca.crl");
    let renewals = read_optional_text(&dir.join(RENEWALS_FILE))?.unwrap_or_default();
    let list = authority.revoke(read_optional_text(&path)?.as_deref(), &read_text(file)?, &renewals);
    let list = list.map_err(|why| Failure::Other(format!("cannot revoke {}: {why}", file.display()).into()))?;
    replace_public_file(&path, &list)?;
    super::print(&format!("Revoked. Each listener that trusts this CA needs crl = \"{}\".\n", path.display()))
}

fn create_authority(
    name: &str,
    file: &str,
    extension: &str,
    files: &mut Vec<OutputFile>,
) -> Result<Authority, Failure> {
    let authority = Authority::new(name, Clock::machine().now()).map_err(generation_failure)?;
    files.extend(certificate_files(file, extension, authority.certificate(), authority.key()));
    Ok(authority)
}

/// Issues certificates for cluster nodes. A separate CA signs them, because nodes trust every certificate from that CA.
fn issue_node_certificates(
    dir: &Path,
    nodes: &[String],
    dns: Option<&str>,
    new_authority: bool,
    lifetime: Lifetime,
    force: bool,
) -> Result<(), Failure> {
    const CA_COMMON_NAME: &str = "Nightjar development cluster CA";
    let nodes: BTreeSet<&str> = nodes.iter().map(String::as_str).collect();
    let mut files = Vec::new();
    let existing = if new_authority { None } else { load_valid_authority(dir, CLUSTER_CA_NAME, "pem")? };
    let authority =
        existing.map_or_else(|| create_authority(CA_COMMON_NAME, CLUSTER_CA_NAME, "pem", &mut files), Ok)?;
    let authority = authority.with_lifetime(lifetime.days);
    for node in &nodes {
        // The local names are included, so that a whole cluster can be tried on one machine.
        let local = LOOPBACK_NAMES.iter().filter(|local| *local != node);
        let names = [node].into_iter().chain(local).chain(&dns).map(|name| (*name).to_owned()).collect::<Vec<String>>();
        let signed = authority.node(node, &names).map_err(generation_failure)?;
        files.extend(certificate_files(node, "pem", signed.certificate, signed.key));
    }
    write_files(dir, &files, force)?;
    let dir = dir.display();
    let first = nodes.first().copied().unwrap_or_default();
    let all = nodes.iter().copied().collect::<Vec<_>>().join(", ");
    super::print(&format!(
        "{dir} now contains {CLUSTER_CA_NAME}, {all} (.pem and .key). The node certificates are also valid for {}\n\n\
         Each node needs {CLUSTER_CA_NAME}.pem and its own two files. In the config of {first}:\n  \
         [cluster]\n  ca = \"{dir}/{CLUSTER_CA_NAME}.pem\"\n  certificate = \"{dir}/{first}.pem\"\n  \
         key = \"{dir}/{first}.key\"\n\n\
         No node needs {CLUSTER_CA_NAME}.key: keep it secret, because it can sign new node certificates.\n",
        LOOPBACK_NAMES.join(", ")
    ))
}

/// Loads the CA from a directory, if the directory has one.
fn load_authority(dir: &Path, name: &str, extension: &str) -> Result<Option<Authority>, Failure> {
    let [certificate, key] = [extension, "key"].map(|extension| dir.join(format!("{name}.{extension}")));
    if !certificate.exists() && !key.exists() {
        return Ok(None);
    }
    let authority = Authority::from_pem(read_text(&certificate)?, &read_text(&key)?, Clock::machine().now());
    let unusable = |why| format!("cannot use the CA in {} and {}: {why}", certificate.display(), key.display());
    authority.map(Some).map_err(|why| Failure::Other(unusable(why).into()))
}

/// Like [`load_authority`], for a CA that has not expired.
fn load_valid_authority(dir: &Path, name: &str, extension: &str) -> Result<Option<Authority>, Failure> {
    match load_authority(dir, name, extension)? {
        Some(authority) if authority.has_expired() => {
            Err(failure_at(&dir.join(format!("{name}.{extension}")), EXPIRED_CA))
        }
        authority => Ok(authority),
    }
}

fn missing_authority(dir: &Path) -> Failure {
    failure_at(dir, "expected ca.crt and ca.key in this directory")
}

fn failure_at(path: &Path, why: impl Display) -> Failure {
    Failure::Other(format!("{}: {why}", path.display()).into())
}

fn read_optional_text(path: &Path) -> Result<Option<String>, Failure> {
    path.exists().then(|| read_text(path)).transpose()
}

/// Replaces a file atomically, because a broker may be watching it. The file is readable for everyone, because the
/// broker may run as another user.
fn replace_public_file(path: &Path, text: &str) -> Result<(), Failure> {
    atomic_file::write_atomic(path, text.as_bytes())
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o644)))
        .map_err(|error| failure_at(path, error))
}

fn read_text(path: &Path) -> Result<String, Failure> {
    access::read_text(path).map_err(|why| failure_at(path, why))
}

fn generation_failure(error: rcgen::Error) -> Failure {
    Failure::Other(error.into())
}

/// The files of a certificate and its key. Only the owner can read the key.
fn certificate_files(name: &str, extension: &str, certificate: String, key: String) -> [OutputFile; 2] {
    [(format!("{name}.{extension}"), certificate, 0o644), (format!("{name}.key"), key, 0o600)]
}

/// Writes all files. Without `force`, writes none if one of them exists.
fn write_files(dir: &Path, files: &[OutputFile], force: bool) -> Result<(), Failure> {
    fs::create_dir_all(dir).map_err(|error| failure_at(dir, error))?;
    if let Some((name, ..)) = files.iter().find(|(name, ..)| !force && dir.join(name).exists()) {
        let path = dir.join(name);
        return Err(Failure::Other(format!("{} already exists; use --force to overwrite it", path.display()).into()));
    }
    for (name, text, mode) in files {
        let path = dir.join(name);
        // Remove any existing file first, because overwriting it would keep its old permissions.
        let _ = fs::remove_file(&path);
        let file = fs::OpenOptions::new().write(true).create_new(true).mode(*mode).open(&path);
        file.and_then(|mut file| file.write_all(text.as_bytes())).map_err(|error| failure_at(&path, error))?;
    }
    Ok(())
}

fn show_certificates(file: &Path) -> Result<(), Failure> {
    let text = read_text(file)?;
    let now = Clock::machine().now();
    let mut shown = String::new();
    for der in CertificateDer::pem_slice_iter(text.as_bytes()) {
        let der = der.map_err(|error| failure_at(file, error))?;
        let summary = certificate::summarize(&der).map_err(|why| failure_at(file, why))?;
        describe_certificate(&mut shown, &summary, now);
    }
    if shown.is_empty() {
        return Err(Failure::Other(format!("{}: no PEM certificate found", file.display()).into()));
    }
    super::print(&shown)
}

fn describe_certificate(text: &mut String, summary: &CertificateSummary, now: Wall) {
    let days = summary.valid_until.0.saturating_sub(now.0) / 86_400_000;
    let validity = if summary.valid_until <= now {
        "has expired".to_owned()
    } else if summary.valid_from > now {
        "is not valid yet".to_owned()
    } else {
        format!("expires in {days} days")
    };
    let _ = writeln!(text, "subject: {}", escape(&summary.subject));
    let _ = writeln!(text, "issuer:  {}", escape(&summary.issuer));
    if !summary.names.is_empty() {
        let _ = writeln!(text, "names:   {}", escape(&summary.names.join(", ")));
    }
    let _ = writeln!(text, "{}{validity}\n", if summary.is_authority { "CA certificate; " } else { "" });
}

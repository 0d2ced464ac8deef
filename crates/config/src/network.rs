//! Validates `[tls]`, `[proxy_protocol]`, `[management]` and `[metrics]`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use super::ConfigError;
use super::cluster::Secret;
use super::ports::Port;
use super::section::{BIND_ADDRESS, Section, TextForm};

const HOST_NAME: TextForm<String> = TextForm {
    allowed: "a host name such as \"mq.example.com\" or \"*.example.com\"",
    parse: |name| {
        let rest = name.strip_prefix("*.").unwrap_or(name);
        let is_plain = rest.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        (is_plain && (1..=253).contains(&rest.len())).then(|| name.to_ascii_lowercase())
    },
};

pub(super) const IP_NETWORK: TextForm<IpNetwork> = TextForm {
    allowed: "an IP address or a network such as \"10.0.0.1\" or \"10.0.0.0/8\"",
    parse: IpNetwork::parse,
};

/// The result has one slash before each segment, and none at its end. A prefix such as `/api` would hide the paths
/// that have none.
pub(super) const PATH_PREFIX: TextForm<String> = TextForm {
    allowed: "a path such as \"/mq\" that has only letters, digits or . _ - ~, and does not begin with api, ui, healthz or readyz",
    parse: |path| {
        let segments: Vec<_> = path.split('/').filter(|segment| !segment.is_empty()).collect();
        let is_plain = |segment: &&str| {
            segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-~".contains(&byte))
                && ![".", ".."].contains(segment)
        };
        let is_taken =
            segments.first().is_some_and(|first| ["api", "ui", "healthz", "readyz"].contains(first));
        (segments.iter().all(is_plain) && !is_taken)
            .then(|| segments.iter().flat_map(|it| ["/", it]).collect())
    },
};

/// TLS for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsConfig {
    /// Address of the AMQP over TLS listener; `None` disables it.
    pub bind: Option<SocketAddr>,
    /// The certificate for clients that request no name, or one without its own certificate.
    pub certificate: CertificateFiles,
    /// Certificates for specific host names.
    pub certificates: Vec<NamedCertificate>,
    /// Decrypts those of the private keys that are encrypted.
    pub key_password: Option<Secret>,
    /// The CAs of client certificates.
    pub ca: Option<PathBuf>,
    pub verify: Verify,
    /// The oldest accepted TLS version.
    pub min_version: TlsVersion,
}

impl TlsConfig {
    /// Returns `None` without a certificate. No other setting may need TLS then.
    pub(super) fn read(root: &Section<'_>) -> Result<Option<Self>, ConfigError> {
        let tls = root.table("tls");
        let modes = [("none", Verify::None), ("optional", Verify::Optional), ("required", Verify::Required)];
        let verify = tls.choice("verify", &modes)?;
        let min_version =
            tls.choice("min_version", &[("1.2", TlsVersion::Tls12), ("1.3", TlsVersion::Tls13)])?;
        let (bind, ca) = (tls.parse_optional("bind", &BIND_ADDRESS)?, tls.optional_text("ca"));
        let named = tls.tables("certificates", &named_certificate_defaults())?;
        if tls.text("certificate").is_empty() && tls.text("key").is_empty() {
            let has_https =
                ["management", "metrics"].iter().any(|name| !root.table(name).text("tls_bind").is_empty());
            let has_tls_port = Port::read_optional(root)?.iter().any(|(port, _)| port.is_tls());
            if has_https || has_tls_port || bind.is_some() || ca.is_some() || !named.is_empty() {
                return Err(tls.invalid("certificate", "a PEM file, because other settings need TLS"));
            }
            return Ok(None);
        }
        let certificate = CertificateFiles::read(&tls)?;
        if verify != Verify::None && ca.is_none() {
            return Err(
                tls.invalid("ca", &format!("a PEM file, because tls.verify is {:?}", tls.text("verify")))
            );
        }
        let certificates = named.iter().map(NamedCertificate::read).collect::<Result<_, _>>()?;
        let key_password = tls.optional_text("key_password").map(Secret);
        Ok(Some(Self { bind, certificate, certificates, key_password, ca, verify, min_version }))
    }
}

/// Returns the keys of `[[tls.certificates]]`.
pub(super) fn named_certificate_defaults() -> toml::Table {
    toml::toml! { names = [] certificate = "" key = "" }
}

/// PEM files of one certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The certificate and the intermediate certificates.
    pub certificate: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
}

impl CertificateFiles {
    fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        let allowed = "a PEM file: a certificate and its key are required together";
        let file = |key| section.optional_text(key).ok_or_else(|| section.invalid(key, allowed));
        Ok(Self { certificate: file("certificate")?, key: file("key")? })
    }
}

/// A certificate for clients that request certain host names (SNI).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedCertificate {
    /// Host names in lower case; a leading `*.` matches one label.
    pub names: Vec<String>,
    pub files: CertificateFiles,
}

impl NamedCertificate {
    fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            names: section.parse_filled_list("names", &HOST_NAME)?,
            files: CertificateFiles::read(section)?,
        })
    }
}

/// Whether clients must present a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verify {
    /// Certificates are not requested.
    None,
    /// A certificate is optional, but an invalid one is rejected.
    Optional,
    /// A valid certificate is required.
    Required,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsVersion {
    Tls12,
    Tls13,
}

/// An IP address range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IpNetwork {
    address: IpAddr,
    bits: u8,
}

/// Listeners for HTTP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpConfig {
    /// Address of the plain HTTP listener; `None` disables it.
    pub bind: Option<SocketAddr>,
    /// Address of the HTTPS listener; `None` disables it.
    pub tls_bind: Option<SocketAddr>,
}

impl HttpConfig {
    pub(super) fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        let bind = section.parse_optional("bind", &BIND_ADDRESS)?;
        let tls_bind = section.parse_optional("tls_bind", &BIND_ADDRESS)?;
        Ok(if section.flag("enabled") { Self { bind, tls_bind } } else { Self::default() })
    }
}

impl IpNetwork {
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        match (self.address, address.to_canonical()) {
            (IpAddr::V4(own), IpAddr::V4(other)) => {
                let shift = 32 - u32::from(self.bits);
                own.to_bits().checked_shr(shift) == other.to_bits().checked_shr(shift)
            }
            (IpAddr::V6(own), IpAddr::V6(other)) => {
                let shift = 128 - u32::from(self.bits);
                own.to_bits().checked_shr(shift) == other.to_bits().checked_shr(shift)
            }
            (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => false,
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let (address, bits) = match text.split_once('/') {
            Some((address, bits)) => (address, Some(bits.parse().ok()?)),
            None => (text, None),
        };
        let address = address.parse::<IpAddr>().ok()?.to_canonical();
        let bits_max = if address.is_ipv4() { 32 } else { 128 };
        let bits = bits.unwrap_or(bits_max);
        (bits <= bits_max).then_some(Self { address, bits })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_contains_addresses_with_its_prefix() {
        let cases = [
            ("10.0.0.0/8", "10.255.1.2", true),
            ("10.0.0.0/8", "11.0.0.1", false),
            ("10.0.0.7", "10.0.0.7", true),
            ("10.0.0.7", "::ffff:10.0.0.7", true),
            ("10.0.0.7", "10.0.0.8", false),
            ("0.0.0.0/0", "192.0.2.1", true),
            ("0.0.0.0/0", "::1", false),
            ("fd00::/8", "fd12::1", true),
            ("fd00::/8", "fe80::1", false),
            ("::/0", "::1", true),
        ];
        for (network, address, expected) in cases {
            let contains = IpNetwork::parse(network).unwrap().contains(address.parse().unwrap());
            assert_eq!(contains, expected, "{address} in {network}");
        }
        for wrong in ["", "10.0.0.0/33", "10.0.0/8", "host", "::/129", "10.0.0.1/"] {
            assert_eq!(IpNetwork::parse(wrong), None, "{wrong}");
        }
    }
}

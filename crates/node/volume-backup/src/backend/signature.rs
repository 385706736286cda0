//! AWS Signature Version 4 for S3, in the `Authorization` header.

use aws_lc_rs::hmac;
use data_encoding::HEXLOWER;
use jiff::Timestamp;

use crate::id::Id;
use crate::{Credentials, Error, Location, Result};

pub const DEFAULT_REGION: &str = "us-east-1";

pub struct Signer {
    access_key_id: String,
    secret_access_key: String,
    pub region: String,
}

/// What a signature covers. The path and the query are percent-encoded, and the parameters are sorted.
pub struct Message<'a> {
    pub method: &'a str,
    pub host: &'a str,
    pub path: &'a str,
    pub query: &'a str,
    pub body: &'a [u8],
}

impl Signer {
    pub fn new(location: &Location, credentials: &Credentials) -> Result<Self> {
        let present = |value: &Option<String>| value.clone().filter(|value| !value.is_empty());
        let missing = |name| Error::MissingCredential {
            location: location.to_string(),
            name,
        };
        Ok(Self {
            access_key_id: present(&credentials.access_key_id).ok_or_else(|| missing("access key ID"))?,
            secret_access_key: present(&credentials.secret_access_key).ok_or_else(|| missing("secret access key"))?,
            region: present(&credentials.region).unwrap_or_else(|| DEFAULT_REGION.into()),
        })
    }

    /// Returns the headers that authenticate a request.
    pub fn headers(&self, message: &Message<'_>, now: Timestamp) -> [(&'static str, String); 4] {
        let Message {
            method,
            host,
            path,
            query,
            body,
        } = message;
        let (time, digest) = (now.strftime("%Y%m%dT%H%M%SZ").to_string(), Id::of(body));
        let names = "host;x-amz-content-sha256;x-amz-date";
        let headers = format!("host:{host}\nx-amz-content-sha256:{digest}\nx-amz-date:{time}\n");
        let canonical = Id::of(format!("{method}\n{path}\n{query}\n{headers}\n{names}\n{digest}").as_bytes());
        let scope = format!("{}/{}/s3/aws4_request", now.strftime("%Y%m%d"), self.region);
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{canonical}");
        let secret = format!("AWS4{}", self.secret_access_key).into_bytes();
        let signature = scope.split('/').chain([text.as_str()]).fold(secret, |key, part| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes())
                .as_ref()
                .to_vec()
        });
        let (id, signature) = (&self.access_key_id, HEXLOWER.encode(&signature));
        let authorization =
            format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}");
        [
            ("host", (*host).into()),
            ("x-amz-content-sha256", digest.to_string()),
            ("x-amz-date", time),
            ("authorization", authorization),
        ]
    }
}

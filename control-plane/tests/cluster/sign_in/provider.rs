//! A provider that is as strict as the specifications allow: claims only at userinfo, and refresh tokens that work once.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use gantry_env::{Env, System};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::net::TcpListener;

pub const CLIENT: &str = "gantry";
pub const EMAIL: &str = "ann@example.com";

type Form = BTreeMap<String, String>;

#[derive(Clone)]
pub struct FakeProvider(Arc<Mutex<Inner>>);

/// The provider's state, with one user and one grant.
pub struct Inner {
    pub url: String,
    pub groups: Vec<&'static str>,
    /// The requests whose path starts with this fail.
    pub failing_path: Option<&'static str>,
    /// Held by a test to delay the responses of the token endpoint, whose requests take effect at once.
    pub response_gate: Arc<tokio::sync::Mutex<()>>,
    pub is_disabled: bool,
    pub is_device_approved: bool,
    /// The number of refresh tokens so far, which is also the only valid one.
    pub issued: u64,
    /// The authorization request whose code has not been redeemed.
    pub authorized: Option<Form>,
    key: EcdsaKeyPair,
}

impl FakeProvider {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let provider = Self(Arc::new(Mutex::new(Inner {
            url: format!("http://{}", listener.local_addr().expect("an address")),
            groups: vec!["dev", "system:masters"],
            failing_path: None,
            response_gate: Arc::default(),
            is_disabled: false,
            is_device_approved: false,
            issued: 0,
            authorized: None,
            key: new_key(),
        })));
        let serving = provider.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let serving = serving.clone();
                let service = hyper::service::service_fn(move |request| serving.clone().serve(request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        provider
    }

    pub fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("no handler has panicked")
    }

    /// Acts as the browser, and returns the query of the callback.
    pub fn approve(&self, url: &str) -> String {
        let request = parse(url.split_once('?').expect("a query").1.as_bytes());
        let callback = format!("code=good&state={}", request["state"]);
        self.lock().authorized = Some(request);
        callback
    }

    /// Returns an ID token with the user's name and groups, and these changes.
    pub fn id_token(&self, changes: &Value) -> String {
        self.lock().sign(changes)
    }

    pub fn rotate_key(&self) {
        self.lock().key = new_key();
    }

    async fn serve(self, request: Request<Incoming>) -> Result<Response<String>, Infallible> {
        let path = request.uri().path().to_string();
        let body = request.into_body().collect().await.unwrap_or_default().to_bytes();
        let (status, body) = self.lock().respond(&path, &parse(&body));
        if path == "/token" {
            let gate = self.lock().response_gate.clone();
            drop(gate.lock().await);
        }
        let response = Response::builder()
            .status(status)
            .header("content-type", "application/json");
        Ok(response.body(body.to_string()).expect("a valid response"))
    }
}

impl Inner {
    fn respond(&mut self, path: &str, form: &Form) -> (u16, Value) {
        let url = self.url.clone();
        let point = self.key.public_key().as_ref().to_vec();
        let body = match path {
            _ if self.failing_path.is_some_and(|prefix| path.starts_with(prefix)) => return (503, Value::Null),
            "/.well-known/openid-configuration" => json!({
                "issuer": url, "jwks_uri": format!("{url}/keys"), "authorization_endpoint": format!("{url}/auth"),
                "token_endpoint": format!("{url}/token"), "userinfo_endpoint": format!("{url}/me"),
                "device_authorization_endpoint": format!("{url}/device"),
            }),
            "/keys" => json!({"keys": [
                {"kty": "oct", "k": encode(CLIENT)},
                {"kty": "EC", "crv": "P-256", "kid": self.key_id(), "x": encode(&point[1..33]), "y": encode(&point[33..])},
            ]}),
            "/me" => json!({"sub": "1", "email": EMAIL, "groups": self.groups}),
            "/device" => {
                json!({"device_code": "device", "user_code": "ABCD", "verification_uri": url, "expires_in": 600})
            }
            "/token" => match self.redeem(form) {
                Ok(tokens) => tokens,
                Err(code) => return (400, json!({ "error": code })),
            },
            _ => return (404, Value::Null),
        };
        (200, body)
    }

    fn redeem(&mut self, form: &Form) -> Result<Value, &'static str> {
        let mut claims = json!({"email": null, "groups": null});
        match form["grant_type"].as_str() {
            _ if form["client_id"] != CLIENT => return Err("invalid_client"),
            "authorization_code" => {
                let challenge = encode(Sha256::digest(&form["code_verifier"]));
                let request = self
                    .authorized
                    .take()
                    .filter(|request| request["code_challenge"] == challenge);
                let request = request.ok_or("invalid_grant")?;
                claims["nonce"] = json!(request["nonce"]);
            }
            "refresh_token" => self.is_disabled |= form["refresh_token"].parse::<u64>() != Ok(self.issued),
            _ if self.is_device_approved => {}
            _ => return Err("authorization_pending"),
        }
        if self.is_disabled {
            return Err("invalid_grant");
        }
        self.issued += 1;
        Ok(
            json!({"token_type": "Bearer", "access_token": "opaque", "refresh_token": self.issued.to_string(), "id_token": self.sign(&claims)}),
        )
    }

    fn sign(&self, changes: &Value) -> String {
        let now = System.now().millis() / 1000;
        let mut claims = json!({"iss": self.url, "aud": CLIENT, "sub": "1", "iat": now, "exp": now + 600, "email": EMAIL, "groups": self.groups});
        for (name, value) in changes.as_object().expect("an object") {
            claims[name] = value.clone();
        }
        let header = json!({"alg": "ES256", "kid": self.key_id()});
        let signed = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
        let signature = self
            .key
            .sign(&SystemRandom::new(), signed.as_bytes())
            .expect("a signature");
        format!("{signed}.{}", encode(signature))
    }

    fn key_id(&self) -> String {
        encode(&self.key.public_key().as_ref()[1..9])
    }
}

pub fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

fn new_key() -> EcdsaKeyPair {
    EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("a key")
}

fn parse(form: &[u8]) -> Form {
    url::form_urlencoded::parse(form).into_owned().collect()
}

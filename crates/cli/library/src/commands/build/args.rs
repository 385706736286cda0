//! Arguments of `gantry build`, which follow Docker's where applicable.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_model::spec::{BuildSecret, BuildSpec, Provenance, Ulimit};
use gantry_model::{ApiError, ByteSize};

use crate::complete;
use crate::output::progress::Mode;
use crate::value_error::ValueError;
use crate::workflows::build::sink::{ImageExport, Target};
use crate::workflows::build::{BuildJob, Detail};

// Arguments of `gantry build`.
#[derive(Debug, Args)]
pub struct BuildArgs {
    /// Name and optionally a tag for the image
    #[arg(short, long, value_name = "NAME[:TAG]")]
    tag: Vec<String>,
    /// Path to the Dockerfile, or `-` for stdin [default: CONTEXT/Dockerfile]
    #[arg(short, long, value_name = "FILE")]
    file: Option<String>,
    /// Set the target build stage [default: the last stage]
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Set a build-time variable (without a value, it is read from the environment)
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// Secret to expose to RUN --mount=type=secret
    #[arg(long, value_name = "id=ID[,src=FILE|,env=NAME]")]
    secret: Vec<String>,
    /// SSH agent socket or key to expose to RUN --mount=type=ssh
    #[arg(long, value_name = "default|ID[=SOCKET|KEY]")]
    ssh: Vec<String>,
    /// Additional build context: a directory, Git repository, archive URL, docker-image://NAME or oci-layout://DIR:TAG
    #[arg(long, value_name = "NAME=CONTEXT")]
    build_context: Vec<String>,
    /// Import build cache from a registry image or a local directory
    #[arg(long, value_name = "IMAGE|type=local,src=DIR")]
    cache_from: Vec<String>,
    /// Export build cache: type=registry,ref=IMAGE, type=local,dest=DIR or type=inline (add mode=max to include all
    /// stages)
    #[arg(long, value_name = "DESTINATION")]
    cache_to: Vec<String>,
    /// Do not use cache when building the image
    #[arg(long)]
    no_cache: bool,
    /// Do not use cache for the specified stages
    #[arg(long, value_name = "STAGE", value_delimiter = ',')]
    no_cache_filter: Vec<String>,
    /// Always attempt to pull newer base images
    #[arg(long)]
    pull: bool,
    /// Set the target platform, such as linux/arm64 (multiple platforms produce an image index)
    #[arg(long, value_name = "OS/ARCH", value_delimiter = ',')]
    platform: Vec<String>,
    /// Set the type of progress output
    #[arg(long, value_enum, default_value_t = Mode::Auto, env = "BUILDKIT_PROGRESS")]
    progress: Mode,
    /// Suppress the build output and print the image ID on success
    #[arg(short, long)]
    quiet: bool,
    /// Push the image to its registry
    #[arg(long)]
    push: bool,
    /// Output destination (alias: --output): type=image|local|tar|oci|docker|none,dest=PATH
    #[arg(long, value_name = "type=TYPE[,dest=PATH]")]
    export: Option<String>,
    /// Attach a SLSA provenance attestation (mode=max includes build details and argument values)
    #[arg(long, value_name = "true|false|mode=min|mode=max")]
    provenance: Option<Provenance>,
    /// Attestation parameters (long form of --provenance)
    #[arg(long, value_name = "type=provenance[,mode=max]", hide = true)]
    attest: Vec<String>,
    /// SBOM generation is not supported; only `false` is accepted
    #[arg(long, value_name = "false", hide = true)]
    sbom: Option<String>,
    /// Set metadata for the image
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Add an annotation to the image manifest
    #[arg(long, value_name = "KEY=VALUE")]
    annotation: Vec<String>,
    /// Check the Dockerfile without building (does not need a node)
    #[arg(long)]
    check: bool,
    /// Evaluate the Dockerfile instead of building: run checks, list targets, or outline the target's parameters
    #[arg(long, value_name = "check|targets|outline", value_parser = Call::parse)]
    call: Option<Call>,
    /// Write the image ID to a file
    #[arg(long, value_name = "FILE")]
    pub iidfile: Option<PathBuf>,
    /// Write build result metadata to a file (buildx JSON format)
    #[arg(long, value_name = "FILE")]
    pub metadata_file: Option<PathBuf>,
    /// Store the image on the node (the default)
    #[arg(long, hide = true, conflicts_with = "export")]
    load: bool,
    /// Remove intermediate containers (always enabled)
    #[arg(long, hide = true, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    rm: Option<bool>,
    /// Remove intermediate containers after a failed build (always enabled)
    #[arg(long, hide = true)]
    force_rm: bool,
    /// Ignored; accepted for Docker compatibility
    #[arg(long, hide = true)]
    compress: bool,
    /// Set the networking mode for RUN instructions: default, host, none or an attachable network
    #[arg(long, value_name = "NETWORK")]
    network: Option<String>,
    /// Add a custom host-to-IP mapping for RUN instructions
    #[arg(long, value_name = "HOST:ADDRESS")]
    add_host: Vec<String>,
    /// Size of /dev/shm for RUN instructions
    #[arg(long, value_name = "BYTES")]
    shm_size: Option<ByteSize>,
    /// Ulimit for RUN instructions
    #[arg(long, value_name = "NAME=SOFT[:HARD]")]
    ulimit: Vec<String>,
    /// Allow a privileged entitlement: network.host or security.insecure
    #[arg(long, value_name = "ENTITLEMENT")]
    allow: Vec<String>,
    /// Node to build on [default: this machine]
    #[arg(long, value_name = "NODE", add = ArgValueCompleter::new(complete::nodes))]
    node: Option<String>,
    /// Build context: a directory, Git repository, archive URL, or `-` for a Dockerfile or tar archive on stdin
    #[arg(id = "build_dir", value_name = "CONTEXT")]
    context: String,
}

/// The `--call` method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// Build the image.
    Build,
    /// Run the build checks.
    Check,
    /// List the stages that can be built.
    Targets,
    /// List the arguments, secrets and SSH agents that the target uses.
    Outline,
}

impl Call {
    fn parse(text: &str) -> Result<Self, ValueError> {
        match text {
            "build" => Ok(Self::Build),
            "check" | "lint" => Ok(Self::Check),
            "targets" => Ok(Self::Targets),
            "outline" => Ok(Self::Outline),
            _ if text.ends_with(",format=json") => Err(ValueError::CallFormat),
            _ => Err(ValueError::Call),
        }
    }
}

impl BuildArgs {
    /// Returns the selected `--call` method.
    pub fn call(&self) -> Call {
        let requested = self.call.unwrap_or(Call::Build);
        if self.check { Call::Check } else { requested }
    }

    /// Returns whether only the image ID is printed.
    pub fn is_quiet(&self) -> bool {
        self.quiet || self.progress == Mode::Quiet
    }

    /// Converts the arguments into a build job.
    ///
    /// # Errors
    /// Fails if an option has an invalid value. The error names the option.
    pub fn job(mut self) -> Result<BuildJob, ApiError> {
        let named = ImageExport::parse(self.export.as_deref().filter(|_| !self.load));
        self.push |= named.push;
        self.tag.extend(named.names);
        if self.push && self.tag.is_empty() {
            let error = ApiError::invalid("--push", "the image has no name");
            return Err(error.hint("add --tag REGISTRY/NAME:TAG"));
        }
        let target = if self.load {
            Target::Image
        } else {
            Target::parse(self.export.as_deref())?
        };
        // Accepted for Docker compatibility; these have no effect.
        let _ = (self.rm, self.force_rm, self.compress);
        let provenance = provenance(self.provenance, &self.attest, self.sbom.as_deref())?;
        let is_quiet = self.is_quiet();
        let mut spec = BuildSpec {
            context: self.context,
            dockerfile: self.file,
            target: self.target,
            platforms: self.platform,
            network: self.network,
            pull: self.pull,
            no_cache: self.no_cache,
            no_cache_filter: self.no_cache_filter,
            cache_from: self.cache_from,
            cache_to: self.cache_to,
            ssh: self.ssh,
            shm_size: self.shm_size.filter(|size| size.0 > 0),
            provenance,
            ..BuildSpec::default()
        };
        for text in self.build_arg {
            let (name, value) = match text.split_once('=') {
                Some((name, value)) => (name.to_string(), Some(value.to_string())),
                None => (text, None),
            };
            spec.args.insert(name, value);
        }
        for text in &self.label {
            let (key, value) = text.split_once('=').unwrap_or((text, ""));
            spec.labels.insert(key.to_string(), value.to_string());
        }
        let mut annotations = BTreeMap::new();
        for text in &self.annotation {
            // As in Docker, annotations apply to the manifest by default, not to the index.
            let plain = text.strip_prefix("manifest:").unwrap_or(text);
            let (key, value) = pair("--annotation", plain, "KEY=VALUE")?;
            annotations.insert(key, value);
        }
        for text in &self.build_context {
            let (name, value) = pair("--build-context", text, "NAME=CONTEXT")?;
            spec.additional_contexts.insert(name, value);
        }
        spec.secrets = self.secret.iter().map(|text| secret(text)).collect::<Result<_, _>>()?;
        spec.extra_hosts = self.add_host.iter().map(|text| host(text)).collect::<Result<_, _>>()?;
        spec.ulimits = self.ulimit.iter().map(|text| ulimit(text)).collect::<Result<_, _>>()?;
        allow(&mut spec, &self.allow)?;
        Ok(BuildJob {
            spec,
            tags: self.tag,
            annotations,
            push: self.push,
            node: self.node,
            progress: Detail::Steps(if is_quiet { Mode::Quiet } else { self.progress }),
            target,
            result_files: self.iidfile.into_iter().chain(self.metadata_file).collect(),
            secret_files: Vec::new(),
        })
    }
}

fn invalid_option(option: &str, text: &str, expected: &str) -> ApiError {
    ApiError::invalid(format!("{option} {text}"), "invalid value").hint(format!("use {expected}"))
}

fn pair(option: &str, text: &str, form: &str) -> Result<(String, String), ApiError> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() && !value.is_empty() => Ok((name.to_string(), value.to_string())),
        Some(_) | None => Err(invalid_option(option, text, &format!("{option} {form}"))),
    }
}

/// Resolves the provenance mode. `--attest type=sbom` and `--sbom` are equivalent, and both are rejected.
fn provenance(given: Option<Provenance>, attest: &[String], sbom: Option<&str>) -> Result<Provenance, ApiError> {
    let is_sbom = |text: &&String| text.split(',').any(|field| field == "type=sbom");
    let listed = attest.iter().find(is_sbom).map(|text| format!("--attest {text}"));
    let requested = sbom
        .filter(|requested| *requested != "false")
        .map(|requested| format!("--sbom {requested}"));
    if let Some(object) = listed.or(requested) {
        let error = ApiError::invalid(object, "SBOM generation is not supported");
        return Err(error.hint("remove the option, and scan the built image with a tool such as syft"));
    }
    let attested = attest.iter().map(|text| {
        text.parse::<Provenance>()
            .map_err(|_| invalid_option("--attest", text, "--attest type=provenance,mode=min or mode=max"))
    });
    let attested = attested.collect::<Result<Vec<_>, _>>()?.pop();
    Ok(given.or(attested).unwrap_or_default())
}

fn secret(text: &str) -> Result<BuildSecret, ApiError> {
    let form = "--secret id=ID,src=FILE or --secret id=ID,env=NAME";
    let mut secret = BuildSecret {
        id: String::new(),
        file: None,
        environment: None,
    };
    let mut kind = None;
    for field in text.split(',') {
        let Some((key, value)) = field.split_once('=') else {
            return Err(invalid_option("--secret", text, form));
        };
        match key {
            "id" => secret.id = value.to_string(),
            "src" | "source" | "file" => secret.file = Some(value.to_string()),
            "env" => secret.environment = Some(value.to_string()),
            "type" if ["file", "env"].contains(&value) => kind = Some(value),
            _ => return Err(invalid_option("--secret", text, form)),
        }
    }
    if kind == Some("env") && secret.environment.is_none() {
        secret.environment = secret.file.take();
    }
    if secret.id.is_empty() {
        return Err(invalid_option("--secret", text, form));
    }
    if secret.file.is_none() && secret.environment.is_none() {
        // As in Docker, use the environment variable with this name if it is set, otherwise the file.
        let is_variable = std::env::var_os(&secret.id).is_some();
        let name = Some(secret.id.clone());
        if is_variable {
            secret.environment = name
        } else {
            secret.file = name
        }
    }
    Ok(secret)
}

fn host(text: &str) -> Result<(String, String), ApiError> {
    let parts = text.split_once('=').or_else(|| text.split_once(':'));
    match parts {
        Some((name, address)) if !name.is_empty() && !address.is_empty() => {
            let address = address.trim_start_matches('[').trim_end_matches(']');
            Ok((name.to_string(), address.to_string()))
        }
        Some(_) | None => Err(invalid_option("--add-host", text, "--add-host NAME:ADDRESS")),
    }
}

fn ulimit(text: &str) -> Result<(String, Ulimit), ApiError> {
    Ulimit::parse_named(text)
        .map_err(|_| invalid_option("--ulimit", text, "--ulimit nofile=1024:4096; -1 is unlimited"))
}

fn allow(spec: &mut BuildSpec, entitlements: &[String]) -> Result<(), ApiError> {
    for entitlement in entitlements.iter().flat_map(|list| list.split(',')) {
        match entitlement {
            "security.insecure" => spec.privileged = true,
            "network.host" => spec.host_network = true,
            other => {
                return Err(invalid_option(
                    "--allow",
                    other,
                    "--allow security.insecure or --allow network.host",
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Command {
        #[command(flatten)]
        build: BuildArgs,
    }

    fn job(line: &str) -> Result<BuildJob, ApiError> {
        let words = std::iter::once("build").chain(line.split_whitespace());
        Command::try_parse_from(words).expect("arguments parse").build.job()
    }

    #[test]
    fn options_are_converted_to_a_spec() {
        let job = job(
            "-t web:v1 -f app/Dockerfile --target run --build-arg A=1 --build-arg B --label k=v --label bare \
             --secret id=npm,src=/x --secret id=tok,env=TOKEN --ssh default --build-context lib=../lib \
             --add-host db:10.0.0.1 --add-host six:[fe80::1] --shm-size 128m --ulimit nofile=10:20 \
             --platform linux/amd64,linux/arm64 --allow security.insecure --network none --no-cache --pull --rm --force-rm \
             --provenance mode=max --sbom=false .",
        )
        .expect("valid");
        let spec = job.spec;
        assert_eq!((spec.context.as_str(), spec.target.as_deref()), (".", Some("run")));
        assert_eq!(
            (spec.args["A"].as_deref(), spec.args["B"].as_deref()),
            (Some("1"), None)
        );
        assert_eq!((spec.labels["k"].as_str(), spec.labels["bare"].as_str()), ("v", ""));
        assert_eq!(spec.secrets[0].file.as_deref(), Some("/x"));
        assert_eq!(spec.secrets[1].environment.as_deref(), Some("TOKEN"));
        assert_eq!(spec.extra_hosts[1], ("six".to_string(), "fe80::1".to_string()));
        assert_eq!(spec.shm_size, Some(ByteSize::mib(128)));
        assert_eq!(spec.ulimits["nofile"], Ulimit { soft: 10, hard: 20 });
        assert_eq!(spec.platforms.len(), 2);
        assert!(spec.privileged && spec.no_cache && spec.pull);
        assert_eq!(spec.provenance, Provenance::Max);
    }

    #[test]
    fn errors_name_the_invalid_option() {
        for (line, object) in [
            ("--push .", "--push"),
            ("--secret src=x .", "--secret src=x"),
            ("--add-host db .", "--add-host db"),
            ("--ulimit nofile .", "--ulimit nofile"),
            ("--build-context lib .", "--build-context lib"),
            ("--allow everything .", "--allow everything"),
            ("--export type=floppy .", "--export type=floppy"),
            ("--sbom=true .", "--sbom true"),
            ("--attest type=sbom .", "--attest type=sbom"),
            ("--attest type=poem .", "--attest type=poem"),
        ] {
            let error = job(line).expect_err(line);
            assert_eq!(error.object, object, "{error}");
            assert!(!error.hint.is_empty(), "{error}");
        }
    }
}

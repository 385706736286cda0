//! Resolves the variables, subpaths, user and projected files of a replica from the node's assignments.
//!
//! An error is the reason why a container cannot start yet. It never quotes a value.

mod env_files;
mod error;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::Ipv4Addr;
use std::sync::{Arc, OnceLock};

use gantry_model::Bytes64;
use gantry_model::assignment::{PodAssignment, ReplicaAssignment};
use gantry_model::cluster_network::{API_ADDRESS, API_PORT, POD_NETWORK};
use gantry_model::limits::{ARGUMENT_BYTES_MAX, PATH_BYTES_MAX};
use gantry_model::object::{DataRecord, MapDiff};
use gantry_model::spec::{
    ContainerSpec, DataKind, DataReference, EnvValue, Expansion, FileSource, MountedSize, PodField, PortMapping,
    ProjectedFile, Projection, Protocol, ServiceLinks, TokenProjection, User, ValueSource, expand_variables, pod_uid,
};

use self::env_files::FileValues;
pub(super) use self::env_files::read_file_values;
use self::error::UserError;
pub(super) use self::error::{SizeError, ValueError};
use crate::node::cluster_view::ClusterView;
use crate::node::context::Shared;
use crate::node::pod_tokens::Tokens;

/// Total size of the variables and arguments of a container: what `execve(2)` accepts with the default stack limit.
const PROCESS_BYTES_MAX: usize = 2 << 20;

/// Total size of the keys that a container reads for its variables, including those that are skipped because they are not text.
const READ_BYTES_MAX: usize = 16 << 20;
/// What a key counts for besides its value.
const KEY_BYTES: usize = 256;

/// The mode of a token that has an owner or a group.
const PRIVATE_MODE: u32 = 0o600;

/// The files of a volume by path.
pub(super) type Files = BTreeMap<String, FileEntry>;

/// A file of a projected volume.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FileEntry {
    pub(super) mode: u32,
    /// The user that owns it instead of root.
    pub(super) owner: Option<u32>,
    pub(super) content: Bytes64,
}

/// What a replica can refer to, at one moment.
pub(super) struct Values<'a> {
    item: &'a ReplicaAssignment,
    view: Arc<ClusterView>,
    tokens: Arc<Tokens>,
    /// False between a reboot and the first session, when a secret that the node lacks may exist.
    knows_secrets: bool,
    /// The configs and secrets of the namespace, sorted by name.
    records: OnceLock<Vec<Arc<DataRecord>>>,
}

/// The variables of a container so far.
#[derive(Default)]
struct Variables {
    expansion: Expansion,
    /// `None` removes a variable of the image.
    values: BTreeMap<String, Option<String>>,
    /// The size of everything that was added or expanded.
    bytes: usize,
    /// See [`READ_BYTES_MAX`].
    read_bytes: usize,
}

impl<'a> Values<'a> {
    pub(super) fn current(shared: &Shared, item: &'a ReplicaAssignment) -> Self {
        // Read first, because the view is stored before this is set.
        let has_set = *shared.pod_data.borrow();
        Self {
            item,
            view: shared.cluster_view.load_full(),
            tokens: shared.pod_tokens.of(item.id),
            knows_secrets: has_set || !shared.lease.is_first(),
            records: OnceLock::new(),
        }
    }

    /// Gives a container an environment without references, and expands the variables in its command line and subpaths.
    pub(super) fn resolve(&self, spec: &mut ContainerSpec, of_files: &FileValues) -> Result<(), ValueError> {
        let mut variables = self.variables(spec, of_files)?;
        for word in [&mut spec.entrypoint, &mut spec.command]
            .into_iter()
            .flatten()
            .flatten()
        {
            *word = variables.expand(word)?;
            variables.count(word.len())?;
        }
        if spec.expansion == Expansion::Variables {
            let of_images = spec.image_mounts.iter_mut().map(|mount| &mut mount.subpath);
            let of_others = spec.mounts.iter_mut().filter_map(|mount| mount.kind.subpath_mut());
            for subpath in of_images.chain(of_others).flatten() {
                *subpath = variables.expand_subpath(subpath)?;
            }
        }
        spec.environment = variables.values.into();
        Ok(())
    }

    fn variables(&self, spec: &ContainerSpec, of_files: &FileValues) -> Result<Variables, ValueError> {
        let mut variables = Variables {
            expansion: spec.expansion,
            ..Variables::default()
        };
        self.service_links(spec.service_links, &mut variables)?;
        for all in spec.env_from.iter() {
            let Some(record) = self.record(&all.source)? else {
                continue;
            };
            for key in record.data.keys() {
                if let Some(text) = variables.read(record, key)? {
                    variables.set(&format!("{}{key}", all.prefix), &text)?;
                }
            }
        }
        for variable in spec.environment.iter() {
            let value = match &variable.value {
                EnvValue::Text(text) => Some(variables.expand(text)?),
                EnvValue::Source(source) => self.look_up(source, of_files, &mut variables)?,
                EnvValue::Unset => {
                    variables.values.insert(variable.name.clone(), None);
                    continue;
                }
            };
            // A missing optional key leaves an earlier value.
            if let Some(value) = value {
                variables.set(&variable.name, &value)?;
            }
        }
        Ok(variables)
    }

    /// Returns a number that changes with the result of [`Self::files`], and reveals nothing about a secret.
    pub(super) fn version(&self, projection: &Projection) -> u64 {
        let mut hasher = DefaultHasher::new();
        for source in projection.files.iter().filter_map(|file| file.source.reference()) {
            let id = self.record(source).map(|found| found.map(|record| record.id));
            id.map_err(|error| std::mem::discriminant(&error)).hash(&mut hasher);
        }
        for file in &projection.files {
            if let Some(token) = file.source.token() {
                self.token(token).ok().hash(&mut hasher);
            } else if file.source == FileSource::CaCertificate {
                self.ca_certificate().hash(&mut hasher);
            } else if let FileSource::Field(field) = &file.source
                && is_metadata(field)
            {
                self.field(field).hash(&mut hasher);
            }
        }
        hasher.finish()
    }

    /// Checks the files of all volumes together against the limit for a replica. A missing source counts as empty.
    pub(super) fn check_size(&self) -> Result<(), SizeError> {
        let mut size = MountedSize::default();
        let empty = Bytes64::default();
        for file in self.item.spec.template.projected_files() {
            for (path, content) in self.contents(file).unwrap_or_default() {
                // A directory takes as much kernel memory as a file.
                let mut entries = vec![(String::new(), &empty); path.matches('/').count()];
                entries.push((path.to_string(), &*content));
                size.add_files(&entries)?;
            }
        }
        Ok(())
    }

    /// Returns the files of a volume. [`Self::check_size`] bounds them.
    pub(super) fn files(&self, projection: &Projection) -> Result<Files, ValueError> {
        let mut files = Files::new();
        for file in &projection.files {
            let is_token = file.source.token().is_some();
            let owner = self.common_user().filter(|_| is_token);
            let is_private = is_token && (owner.is_some() || self.item.spec.template.fs_group.is_some());
            let mode = if is_private { PRIVATE_MODE } else { file.mode };
            for (path, content) in self.contents(file)? {
                let content = content.into_owned();
                files.insert(path.to_string(), FileEntry { mode, owner, content });
            }
        }
        Ok(files)
    }

    /// Returns the numeric user that the specs of all containers name, if there is one. Ephemeral containers do not
    /// count, so adding one changes no file.
    fn common_user(&self) -> Option<u32> {
        let added = self.item.pod.as_ref().map_or(&[][..], |pod| &pod.ephemeral_containers);
        let containers = self.item.spec.template.all();
        let containers = containers.filter(|container| added.iter().all(|other| other.name != container.name));
        let mut users = containers.map(|container| container.spec.user.as_ref()?.user.parse::<u32>().ok());
        let first = users.next().flatten()?;
        users.all(|user| user == Some(first)).then_some(first)
    }

    /// Returns the paths and contents that an entry of a volume stands for.
    fn contents<'s>(&'s self, file: &'s ProjectedFile) -> Result<Vec<(&'s str, Cow<'s, Bytes64>)>, ValueError> {
        let text = |text: String| Cow::Owned(Bytes64(text.into_bytes()));
        let content = match &file.source {
            FileSource::AllKeys(source) => {
                let entries = self.record(source)?.into_iter().flat_map(|record| record.data.iter());
                return Ok(entries
                    .map(|(key, content)| (key.as_str(), Cow::Borrowed(content)))
                    .collect());
            }
            FileSource::Key { source, key } => self.key(source, key)?.map(Cow::Borrowed),
            FileSource::Field(field) => Some(text(self.field(field))),
            FileSource::Token(token) => Some(Cow::Borrowed(self.token(token)?)),
            FileSource::CaCertificate => self.ca_certificate().map(|pem| text(pem.to_string())),
        };
        Ok(Vec::from_iter(content.map(|content| (file.path.as_str(), content))))
    }

    fn look_up(
        &self,
        value: &ValueSource,
        of_files: &FileValues,
        variables: &mut Variables,
    ) -> Result<Option<String>, ValueError> {
        match value {
            ValueSource::Field(field) => Ok(Some(self.field(field))),
            ValueSource::File(key) => match of_files.get(key) {
                None if !key.is_optional => Err(ValueError::MissingFileKey(key.clone())),
                found => Ok(found.cloned()),
            },
            ValueSource::Key { source, key } => {
                let text = self.record(source)?.map(|record| variables.read(record, key));
                match text.transpose()?.flatten() {
                    None if !source.optional => Err(ValueError::MissingKey {
                        data: source.clone(),
                        key: key.to_string(),
                    }),
                    found => Ok(found.map(Cow::into_owned)),
                }
            }
        }
    }

    /// Returns the newest version of a config or secret. The node has older ones if other replicas are pinned to them.
    fn record(&self, source: &DataReference) -> Result<Option<&DataRecord>, ValueError> {
        let records = self.records.get_or_init(|| self.sorted_records());
        let first = records.partition_point(|record| record.name.as_str() < source.name.as_str());
        let versions = records[first..]
            .iter()
            .map(Arc::as_ref)
            .take_while(|record| record.name.as_str() == source.name)
            .filter(|record| record.kind == source.kind);
        match versions.max_by_key(|record| record.version) {
            None if source.kind == DataKind::Secret && !self.knows_secrets => {
                Err(ValueError::NotReceived { data: source.clone() })
            }
            None if !source.optional => Err(ValueError::NotFound { data: source.clone() }),
            found => Ok(found),
        }
    }

    fn sorted_records(&self) -> Vec<Arc<DataRecord>> {
        let all = self.view.data.values();
        let mut records: Vec<Arc<DataRecord>> = all
            .filter(|record| record.namespace == self.item.namespace)
            .cloned()
            .collect();
        records.sort_by(|left, right| left.name.as_str().cmp(right.name.as_str()));
        records
    }

    fn key(&self, source: &DataReference, key: &str) -> Result<Option<&Bytes64>, ValueError> {
        match self.record(source)?.and_then(|record| record.data.get(key)) {
            None if !source.optional => Err(ValueError::MissingKey {
                data: source.clone(),
                key: key.to_string(),
            }),
            found => Ok(found),
        }
    }

    fn assigned(&self) -> Option<&PodAssignment> {
        let latest = self.view.pod(self.item.id);
        latest.or(self.item.pod.as_ref()).map(|assigned| &**assigned)
    }

    fn ca_certificate(&self) -> Option<&str> {
        Some(self.assigned()?.ca_certificate.as_str())
    }

    fn token(&self, projection: &TokenProjection) -> Result<&Bytes64, ValueError> {
        match self.tokens.get(projection) {
            Some(token) => token.content.as_ref().map_err(|error| error.clone().into()),
            None => Err(ValueError::TokenNotReceived),
        }
    }

    fn field(&self, field: &PodField) -> String {
        let item = self.item;
        let identity = &item.spec.template.identity;
        let host_ip = || Some(self.assigned()?.host_ip?.to_string());
        let amount = |divisor: &u64, of: fn(&PodAssignment) -> u64| {
            Some(of(self.assigned()?).div_ceil((*divisor).max(1)).to_string())
        };
        let unchanged = MapDiff::default();
        let assigned = self.assigned();
        let labels = assigned.map_or(&unchanged, |assigned| &assigned.labels);
        let annotations = assigned.map_or(&unchanged, |assigned| &assigned.annotations);
        let value = match field {
            PodField::Constant(text) => Some(text.clone()),
            PodField::Name => identity.name(item.id, item.slot).or_else(|| Some(item.name())),
            PodField::Uid => Some(pod_uid(item.id)),
            PodField::Index => item.slot.index().map(|index| index.to_string()),
            PodField::Label(key) => labels.get(&item.spec.template.labels, key).map(String::from),
            PodField::Labels => Some(lines(&labels.apply(&item.spec.template.labels))),
            PodField::Annotation { key, initial } => {
                let value = annotations.set.get(key).unwrap_or(initial);
                (!annotations.removed.contains(key)).then(|| value.clone())
            }
            PodField::Annotations { initial } => Some(lines(&annotations.apply(initial))),
            PodField::NodeName => self.view.node.as_ref().map(|node| node.name.clone()),
            PodField::HostIp => host_ip(),
            PodField::PodIp if item.spec.host_network => host_ip(),
            PodField::PodIp => Some(item.address.to_string()),
            PodField::NodeCpu(divisor) => amount(divisor, |node| node.node_cpu.0),
            PodField::NodeMemory(divisor) => amount(divisor, |node| node.node_memory.0),
            PodField::NodeDisk(divisor) => amount(divisor, |node| node.node_disk.0),
        };
        value.unwrap_or_default()
    }

    /// A headless service has no virtual IP, and so no variables.
    fn service_links(&self, links: ServiceLinks, variables: &mut Variables) -> Result<(), ValueError> {
        if links == ServiceLinks::None {
            return Ok(());
        }
        let api = PortMapping {
            name: Some("https".to_string()),
            protocol: Protocol::Tcp,
            port: API_PORT,
            target: API_PORT,
            target_name: None,
        };
        variables.link("kubernetes", API_ADDRESS, &[api])?;
        if links == ServiceLinks::Api {
            return Ok(());
        }
        let frontends = self.view.services.values();
        for frontend in frontends.filter(|frontend| frontend.namespace == self.item.namespace) {
            if let Some(address) = frontend.networks.get(POD_NETWORK).and_then(|network| network.vip) {
                variables.link(frontend.name.as_str(), address, &frontend.vip_ports)?;
            }
        }
        Ok(())
    }
}

impl Variables {
    /// Returns the value of a key, if it can be that of a variable.
    fn read<'r>(&mut self, record: &'r DataRecord, key: &str) -> Result<Option<Cow<'r, str>>, ValueError> {
        self.read_bytes += KEY_BYTES + record.data.get(key).map_or(0, |value| value.0.len());
        if self.read_bytes > READ_BYTES_MAX {
            return Err(ValueError::ProcessTooLarge);
        }
        Ok(as_variable(record, key))
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), ValueError> {
        let bytes = name.len() + 1 + value.len();
        if bytes > ARGUMENT_BYTES_MAX {
            return Err(ValueError::VariableTooLarge { name: name.to_string() });
        }
        if value.contains('\0') {
            return Err(ValueError::NulByte { name: name.to_string() });
        }
        self.values.insert(name.to_string(), Some(value.to_string()));
        self.count(bytes)
    }

    fn count(&mut self, bytes: usize) -> Result<(), ValueError> {
        self.bytes += bytes;
        if self.bytes > PROCESS_BYTES_MAX {
            return Err(ValueError::ProcessTooLarge);
        }
        Ok(())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name)?.as_deref()
    }

    fn expand(&self, text: &str) -> Result<String, ValueError> {
        let expanded = match self.expansion {
            Expansion::Placeholders => Some(text.to_string()),
            Expansion::Variables => expand_variables(text, |name| self.get(name), ARGUMENT_BYTES_MAX),
        };
        expanded.ok_or(ValueError::ExpansionTooLarge)
    }

    /// Unlike in an argument, every variable must have a value, or replicas would share a directory by accident.
    fn expand_subpath(&self, subpath: &str) -> Result<String, ValueError> {
        let missing = Cell::new(None);
        let lookup = |name: &str| {
            let value = self.get(name).filter(|text| !text.is_empty());
            if value.is_none() {
                missing.set(missing.take().or_else(|| Some(name.to_string())));
            }
            value
        };
        let expanded = expand_variables(subpath, lookup, PATH_BYTES_MAX);
        if let Some(name) = missing.take() {
            return Err(ValueError::EmptySubpathVariable { name });
        }
        expanded.ok_or(ValueError::SubpathTooLong)
    }

    /// Adds the variables of a service, including those of Docker's links.
    fn link(&mut self, service: &str, address: Ipv4Addr, ports: &[PortMapping]) -> Result<(), ValueError> {
        let Some(first) = ports.first() else { return Ok(()) };
        let mut set = |suffix: &str, value: &dyn std::fmt::Display| {
            let name = format!("{service}_{suffix}").to_ascii_uppercase().replace('-', "_");
            self.set(&name, &value.to_string())
        };
        let url = |port: &PortMapping| format!("{}://{address}:{}", port.protocol, port.port);
        set("SERVICE_HOST", &address)?;
        set("SERVICE_PORT", &first.port)?;
        set("PORT", &url(first))?;
        for port in ports {
            if let Some(name) = &port.name {
                set(&format!("SERVICE_PORT_{name}"), &port.port)?;
            }
            let stem = format!("PORT_{}_{}", port.port, port.protocol);
            set(&stem, &url(port))?;
            set(&format!("{stem}_PROTO"), &port.protocol)?;
            set(&format!("{stem}_PORT"), &port.port)?;
            set(&format!("{stem}_ADDR"), &address)?;
        }
        Ok(())
    }
}

/// Applies `runAsGroup` to the image's user, and enforces `runAsNonRoot`, on which Pod Security relies.
pub(super) fn resolve_user(spec: &mut ContainerSpec, image_user: &str) -> Result<(), UserError> {
    let of_image = image_user.split(':').next().filter(|user| !user.is_empty());
    let user = spec.user.as_ref().map(|own| own.user.as_str()).or(of_image);
    let user = user.unwrap_or("0").to_string();
    match user.parse::<u32>() {
        _ if !spec.run_as_non_root => {}
        // To setresuid(2), -1 means no change.
        Ok(0 | u32::MAX) => return Err(UserError::Root),
        Ok(_) => {}
        Err(_) => {
            return Err(UserError::NotNumeric { user });
        }
    }
    if let Some(group) = spec.run_as_group {
        let group = Some(group.to_string());
        spec.user = Some(Box::new(User { user, group }));
    }
    Ok(())
}

/// Returns whether a field shows labels or annotations, which can change while the replica runs.
const fn is_metadata(field: &PodField) -> bool {
    matches!(
        field,
        PodField::Label(_) | PodField::Labels | PodField::Annotation { .. } | PodField::Annotations { .. }
    )
}

/// Returns the value of a key as a variable. The binary keys of a config are none. As in containerd, the bytes of a secret that are
/// not UTF-8 are replaced.
fn as_variable<'a>(record: &'a DataRecord, key: &str) -> Option<Cow<'a, str>> {
    let value = &record.data.get(key)?.0;
    match record.kind {
        DataKind::Secret => Some(String::from_utf8_lossy(value)),
        DataKind::Config if record.binary_keys.binary_search_by_key(&key, String::as_str).is_ok() => None,
        DataKind::Config => std::str::from_utf8(value).ok().map(Cow::Borrowed),
    }
}

/// Formats a map as `key="value"` lines.
fn lines(entries: &BTreeMap<String, String>) -> String {
    let line = |(key, value): (&String, &String)| format!("{key}={}", serde_json::Value::from(value.as_str()));
    entries.iter().map(line).collect::<Vec<_>>().join("\n")
}

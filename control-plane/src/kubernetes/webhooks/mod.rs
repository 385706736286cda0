//! The clients of the admission webhooks in the stored configurations.

mod client;
mod tls;

use std::sync::{Arc, Mutex, PoisonError};

use gantry_kube_objects::ResourceType;
use gantry_kube_objects::webhook::{MUTATING, VALIDATING, Webhook};
use gantry_kube_translate::document;
use gantry_state::{Key, State};

pub use self::client::Client;

/// The webhooks of the stored configurations.
#[derive(Default)]
pub struct Webhooks(Mutex<Loaded>);

#[derive(Default)]
struct Loaded {
    /// The configurations and their revisions.
    sources: Vec<(Key, u64)>,
    clients: Vec<Arc<Client>>,
}

impl Webhooks {
    /// Returns the webhooks in the order of the configurations' names.
    pub fn clients(&self, state: &State) -> Vec<Arc<Client>> {
        let mut entries = Vec::new();
        let mut sources = Vec::new();
        for resource in [MUTATING, VALIDATING].map(ResourceType::named) {
            for entry in document::list(state, resource, None) {
                sources.push((entry.source.clone(), state.modified(&entry.source)));
                entries.push((resource, entry));
            }
        }
        let mut loaded = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if loaded.sources != sources {
            let mut clients = Vec::new();
            for stored in entries
                .iter()
                .filter_map(|(resource, entry)| document::render(state, resource, entry))
            {
                clients.extend(Webhook::all_of(&stored.value).map(Client::new).map(Arc::new));
            }
            *loaded = Loaded { sources, clients };
        }
        loaded.clients.clone()
    }
}

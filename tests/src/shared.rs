//! Clusters that tests use one after another, to save the time of starting them.
//!
//! An idle cluster is its admin context in the directory `GANTRY_SHARED_CLUSTERS`, and a test takes it by renaming that. `tests/run` sets
//! the variable, and removes the hosts at the end. Without the variable, every test gets a new cluster.
//!
//! **Invariant:** a cluster has one test at a time, and is passed on only after a test that passed and whose objects could be removed.

use std::fs;
use std::ops::Deref;
use std::path::{Path, PathBuf};

use crate::{Cluster, ClusterSpec, Lab, binary};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 60,
};

/// Removes what a test may have created. `$0` is the binary.
const RESET: &str = r#"set -e
containers=$("$0" container ls -aq)
[ -z "$containers" ] || "$0" rm -fv $containers
volumes=$("$0" volume ls -q)
[ -z "$volumes" ] || "$0" volume rm --now $volumes"#;

/// A server on `h1`, an agent on `h2` and the image `busybox:v1`, which earlier tests may have used.
///
/// A test may create standalone containers and volumes. A test that injects a fault, changes a host, an image, a network or the
/// cluster, or reads events needs a [`Cluster`] of its own.
#[derive(Debug)]
pub struct SharedCluster(Option<Cluster>);

impl SharedCluster {
    /// Takes an idle cluster, or starts one.
    ///
    /// # Panics
    /// Panics if a new cluster does not become ready.
    #[must_use]
    pub fn take() -> Self {
        let idle = pool().and_then(|pool| take_idle(&pool));
        Self(Some(idle.unwrap_or_else(|| {
            let cluster = Cluster::start_on(Lab::up_for_the_run(SHAPE.servers + SHAPE.agents), SHAPE);
            cluster.import_busybox(&["busybox:v1"]);
            cluster
        })))
    }
}

impl Deref for SharedCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        self.0.as_ref().expect("only `drop` takes the cluster")
    }
}

impl Drop for SharedCluster {
    fn drop(&mut self) {
        let (Some(cluster), Some(pool)) = (self.0.take(), pool()) else {
            return;
        };
        if std::thread::panicking() {
            return;
        }
        let context = format!("GANTRY_CONTEXT={}", cluster.context().display());
        let reset = ["timeout", "60", "env", &context, "sh", "-c", RESET, &binary()];
        let _ = cluster.lab.exec("h2", &reset).ok();
        if !cluster.lab.panics().is_empty() {
            // Dropping the lab fails the test.
            return;
        }
        let name = cluster.lab.name().to_string();
        // Another test must not find the directory until it is complete.
        let staged = pool.join(format!("{name}.staged"));
        cluster.detach(&staged);
        fs::rename(staged, pool.join(name).with_extension("idle")).expect("the pool is writable");
    }
}

fn pool() -> Option<PathBuf> {
    std::env::var_os("GANTRY_SHARED_CLUSTERS").map(PathBuf::from)
}

fn take_idle(pool: &Path) -> Option<Cluster> {
    let paths = fs::read_dir(pool).ok()?.flatten().map(|entry| entry.path());
    let mut idle = paths.filter(|path| path.extension().is_some_and(|extension| extension == "idle"));
    idle.find_map(|path| {
        let taken = path.with_extension("taken");
        fs::rename(&path, &taken).ok()?;
        let lab = Lab::existing(path.file_stem()?.to_str()?);
        Some(Cluster::attach(lab, SHAPE, &taken))
    })
}

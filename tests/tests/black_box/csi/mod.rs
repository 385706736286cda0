//! Volumes of a CSI driver, with the test driver in `tests/csi`.

mod campaign;
mod compose;
mod driver;
mod faults;
mod node_loss;
mod pods;
mod site;

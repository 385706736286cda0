//! Upgraded connections, such as WebSocket, whose bytes are copied in both directions unparsed.

use std::rc::Rc;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::delivery::Delivery;
use crate::upstream::Lease;

/// Connects both ends once the client has switched protocols. The lease counts the connection as in flight on the
/// replica, and the delivery as an open request in the budgets.
pub(crate) fn join(
    delivery: Rc<Delivery>,
    from_client: OnUpgrade,
    mut replica: impl AsyncRead + AsyncWrite + Unpin + 'static,
    mut lease: Lease,
) {
    tokio::task::spawn_local(async move {
        let joined = async {
            let switched = from_client.await.map_err(std::io::Error::other)?;
            delivery.client().slot.upgraded();
            tokio::io::copy_bidirectional(&mut TokioIo::new(switched), &mut replica).await
        };
        if let Err(error) = joined.await {
            tracing::debug!(%error, "upgraded connection failed");
        }
        lease.complete();
    });
}

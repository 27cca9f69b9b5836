//! The `Notifier` gRPC service. The access table admits only admins.

use std::sync::Arc;

use futures::future::join_all;
use swarm_manager::control::Control;
use swarm_proto::v1::notifier_server::{Notifier, NotifierServer};
use swarm_proto::v1::{
    GetNotificationsRequest, Notifications, TestWebhooksRequest, TestWebhooksResponse,
    UpdateNotificationsRequest, UpdateNotificationsResponse,
};
use swarm_store::Store;
use tonic::{Request, Response, Status};

use crate::http::Client;
use crate::{message, settings};

/// The `Notifier` service of one manager.
pub struct Service {
    control: Control,
    store: Arc<Store>,
}

/// Returns the service of the manager with this API and replica.
#[must_use]
pub fn service(control: Control, store: Arc<Store>) -> NotifierServer<Service> {
    NotifierServer::new(Service { control, store })
}

impl Notifier for Service {
    async fn get_notifications(
        &self,
        _: Request<GetNotificationsRequest>,
    ) -> Result<Response<Notifications>, Status> {
        Ok(Response::new(self.control.notifications().await))
    }

    async fn update_notifications(
        &self,
        request: Request<UpdateNotificationsRequest>,
    ) -> Result<Response<UpdateNotificationsResponse>, Status> {
        let control = self.control.changed_by(&request);
        let change = request
            .into_inner()
            .change
            .ok_or_else(|| Status::invalid_argument("the request has no change"))?;
        control
            .change_notifications(|stored| settings::apply(stored, &change))
            .await?;
        Ok(Response::new(UpdateNotificationsResponse {}))
    }

    async fn test_webhooks(
        &self,
        request: Request<TestWebhooksRequest>,
    ) -> Result<Response<TestWebhooksResponse>, Status> {
        let names = request.into_inner().names;
        let mut stored = self.control.notifications().await;
        for name in &names {
            settings::find(&stored, name)?;
        }
        stored
            .webhooks
            .retain(|it| names.is_empty() || names.contains(&it.name));
        if stored.webhooks.is_empty() {
            return Err(Status::failed_precondition(
                "there is no webhook: add one with `swarm notify add`",
            ));
        }
        let cluster = &self.store.state().cluster().cloned().unwrap_or_default();
        let tests = stored.webhooks.iter().map(|webhook| async move {
            let body = message::test(cluster, webhook);
            let sent = match Client::new(&webhook.url, &webhook.trusted_pem).await {
                Ok(client) => client.post(body).await.map_err(|it| it.cause),
                Err(failure) => Err(failure),
            };
            (webhook.name.clone(), sent.err().unwrap_or_default())
        });
        let failures = join_all(tests).await.into_iter().collect();
        Ok(Response::new(TestWebhooksResponse { failures }))
    }
}

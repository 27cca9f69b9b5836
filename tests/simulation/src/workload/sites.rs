//! The client that runs pushed images behind routes.

use swarm_proto::v1::{
    ContainerSpec, CreateServiceRequest, ReplicatedMode, RestartPolicy, Route, Routes, Service,
    ServiceMode, ServiceSpec, TaskSpec, UpdateServiceRequest, service_mode::Mode,
};

use super::spec::duration;
use super::{Client, DONE, marked};
use crate::certificates::ledger;
use crate::units::SECOND;
use crate::{check, scenario, world};

const SITES: [&str; 2] = ["shop", "blog"];
/// Mean delay between two rounds of requests, in nanoseconds.
const PAUSE: u64 = 2 * SECOND;

impl Client {
    /// Deploys random images until faults end. Also updates a service whose certificate has failed,
    /// which is how a user retries an order.
    pub async fn run_sites(mut self) {
        loop {
            world::sleep(self.rng.around(PAUSE)).await;
            let Some(state) = check::newest() else {
                continue;
            };
            let images: Vec<_> = state.images().map(|image| image.short_name()).collect();
            let mut is_done = scenario::healing();
            for name in SITES {
                let (host, old) = (
                    format!("{name}.test"),
                    state.services().find(|it| it.name() == name),
                );
                let has_failed = state
                    .certificate_of(&host)
                    .is_some_and(|it| it.failure.is_some());
                let is_due = if scenario::healing() {
                    ledger::may_be_overdue(&host)
                } else {
                    self.rng.once_in(4)
                };
                if old.is_none() || has_failed || is_due {
                    is_done = false;
                    if let Some(image) = self.rng.pick(&images) {
                        self.deploy_site(name, host, image, old.map(|it| &**it))
                            .await;
                    }
                }
            }
            DONE.with_borrow_mut(|done| done.insert(self.name.clone(), is_done));
        }
    }

    async fn deploy_site(&mut self, name: &str, host: String, image: &str, old: Option<&Service>) {
        let task = TaskSpec {
            container: Some(ContainerSpec {
                image: image.to_owned(),
                ..Default::default()
            }),
            restart: Some(RestartPolicy {
                delay: Some(duration(500)),
                ..Default::default()
            }),
            ..Default::default()
        };
        let mode = Some(Mode::Replicated(ReplicatedMode {
            replicas: Some(2),
            autoscale: None,
        }));
        let routes = vec![Route {
            host,
            port: 80,
            ..Default::default()
        }];
        let spec = Some(ServiceSpec {
            annotations: marked(name, self.mark()),
            task: Some(task.into()),
            mode: Some(ServiceMode { mode }),
            update: Some(self.update()),
            routes: Some(Routes { routes }),
            ..Default::default()
        });
        if let Some(old) = old {
            let request = UpdateServiceRequest {
                replace_route_options: true,
                service_id: old.id.clone(),
                version: old.version(),
                spec,
            };
            self.write(|mut client| async move { client.update_service(request).await })
                .await;
        } else {
            let request = CreateServiceRequest { spec };
            self.write(|mut client| async move { client.create_service(request).await })
                .await;
        }
    }
}

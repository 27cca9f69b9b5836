//! Records the name and node of containers created through the cluster-wide Docker API. The
//! containers themselves are managed by their nodes.

use prost::Message as _;
use swarm_proto::actions::{create, remove, update};
use swarm_proto::id::random_id;
use swarm_proto::names::is_container_name;
use swarm_proto::v1::{
    ClusterContainer, CreateClusterContainerRequest, ListClusterContainersRequest,
    ListClusterContainersResponse, ObjectKind, RemoveClusterContainerRequest,
    RemoveClusterContainerResponse, UpdateClusterContainerRequest,
};
use tonic::Status;

use super::page::Page;
use super::{Control, bounded, written};

/// Maximum encoded size of a container record. Every manager keeps the records, including their
/// user-supplied fields, in memory.
const BYTES_MAX: usize = 64 << 10;

impl Control {
    pub(super) async fn list_cluster_containers(
        &self,
        request: ListClusterContainersRequest,
    ) -> Result<ListClusterContainersResponse, Status> {
        let page = Page::of(request.page_size, &request.page_token)?;
        let state = self.state().await?;
        let found = state.cluster_containers_after(page.after());
        let found = found.map(|container| ClusterContainer::clone(container));
        let (cluster_containers, next_page_token) = page.take(found, |found| &found.id)?;
        bounded(ListClusterContainersResponse {
            cluster_containers,
            next_page_token,
        })
    }

    pub(super) async fn create_cluster_container(
        &self,
        request: CreateClusterContainerRequest,
    ) -> Result<ClusterContainer, Status> {
        let new = ClusterContainer {
            id: random_id(),
            meta: None,
            ..checked(request.container)?
        };
        let id = new.id.clone();
        let new = create(new);
        let state = self.write(vec![new]).await?;
        written(state.cluster_container(&id), "container", &id)
    }

    pub(super) async fn update_cluster_container(
        &self,
        request: UpdateClusterContainerRequest,
    ) -> Result<ClusterContainer, Status> {
        let changed = checked(request.container)?;
        let id = changed.id.clone();
        let changed = update(changed);
        let state = self.write(vec![changed]).await?;
        written(state.cluster_container(&id), "container", &id)
    }

    pub(super) async fn remove_cluster_container(
        &self,
        request: RemoveClusterContainerRequest,
    ) -> Result<RemoveClusterContainerResponse, Status> {
        let RemoveClusterContainerRequest { id, version } = request;
        self.write(vec![remove(ObjectKind::ClusterContainer, &id, version)])
            .await?;
        Ok(RemoveClusterContainerResponse {})
    }
}

fn checked(given: Option<ClusterContainer>) -> Result<ClusterContainer, Status> {
    let given =
        given.ok_or_else(|| Status::invalid_argument("the request contains no container"))?;
    if !is_container_name(&given.name) {
        return Err(Status::invalid_argument(format!(
            "Invalid container name ({}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed",
            given.name
        )));
    }
    let size = given.encoded_len();
    if size > BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "the container's name, command and labels total {size} bytes, more than the limit of {BYTES_MAX}"
        )));
    }
    Ok(given)
}

#[cfg(test)]
mod tests {
    use swarm_store::testing::{create, node};
    use tonic::Code;

    use super::super::testing::Fixture;
    use super::*;

    fn container(name: &str) -> ClusterContainer {
        ClusterContainer {
            name: name.to_owned(),
            node_id: "n1".to_owned(),
            ..ClusterContainer::default()
        }
    }

    async fn made(
        fixture: &Fixture,
        container: ClusterContainer,
    ) -> Result<ClusterContainer, Status> {
        let container = Some(container);
        let request = CreateClusterContainerRequest { container };
        fixture.control.create_cluster_container(request).await
    }

    #[tokio::test]
    async fn a_container_is_created_renamed_listed_and_removed() {
        let fixture = Fixture::new();
        fixture.write([create(node("n1", "192.0.2.1"))]);
        let web = made(&fixture, container("web")).await.unwrap();
        let taken = made(&fixture, container("web")).await.unwrap_err();
        assert_eq!(taken.code(), Code::AlreadyExists);
        let request = UpdateClusterContainerRequest {
            container: Some(ClusterContainer {
                name: "api".to_owned(),
                ..web.clone()
            }),
        };
        let renamed = fixture
            .control
            .update_cluster_container(request.clone())
            .await
            .unwrap();
        let stale = fixture.control.update_cluster_container(request).await;
        assert_eq!(stale.unwrap_err().code(), Code::Aborted);
        let all = fixture
            .control
            .list_cluster_containers(ListClusterContainersRequest::default())
            .await;
        assert_eq!(all.unwrap().cluster_containers, [renamed]);
        let request = RemoveClusterContainerRequest {
            id: web.id,
            version: 0,
        };
        fixture
            .control
            .remove_cluster_container(request)
            .await
            .unwrap();
        made(&fixture, container("api")).await.unwrap();
    }

    #[tokio::test]
    async fn invalid_names_and_oversized_records_are_rejected() {
        let fixture = Fixture::new();
        fixture.write([create(node("n1", "192.0.2.1"))]);
        let before = fixture.objects();
        let large = ClusterContainer {
            command: "x".repeat(BYTES_MAX),
            ..container("web")
        };
        for wrong in [container("a/b"), container("x"), container(""), large] {
            let refused = made(&fixture, wrong).await.unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        }
        assert_eq!(fixture.objects(), before);
    }
}

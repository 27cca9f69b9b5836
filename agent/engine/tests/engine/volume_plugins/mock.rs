//! A volume plugin whose responses a test controls.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

#[derive(Default)]
pub struct State {
    pub volumes: BTreeSet<String>,
    /// The IDs of the current mounts.
    pub mounts: BTreeSet<String>,
    /// The methods of all requests so far.
    pub requests: Vec<String>,
    /// Requests for this method wait.
    pub hanging: &'static str,
    /// Response bodies that replace the regular ones, by method.
    pub bodies: BTreeMap<&'static str, String>,
}

pub struct Mock {
    pub state: watch::Sender<State>,
    /// The mount point of every volume.
    pub data: PathBuf,
    socket: PathBuf,
}

impl Mock {
    pub fn new(root: &Path) -> Arc<Self> {
        let (data, dir) = (root.join("storage"), root.join("plugins/mock"));
        std::fs::create_dir_all(&data).unwrap();
        std::fs::create_dir_all(&dir).unwrap();
        Arc::new(Self {
            state: watch::Sender::default(),
            data,
            socket: dir.join("mock.sock"),
        })
    }

    /// Serves until the returned task is aborted.
    pub fn serve(self: &Arc<Self>) -> JoinHandle<()> {
        let _ = std::fs::remove_file(&self.socket);
        let (listener, mock) = (UnixListener::bind(&self.socket).unwrap(), self.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mock = mock.clone();
                let service = service_fn(move |request| mock.clone().respond(request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        })
    }

    pub async fn until(&self, condition: impl FnMut(&State) -> bool) {
        self.state.subscribe().wait_for(condition).await.unwrap();
    }

    async fn respond(
        self: Arc<Self>,
        request: http::Request<Incoming>,
    ) -> Result<http::Response<Full<Bytes>>, !> {
        let method = request.uri().path().rsplit('.').next().unwrap().to_owned();
        let body = request.into_body().collect().await.unwrap().to_bytes();
        let request: Value = serde_json::from_slice(&body).unwrap();
        self.state
            .send_modify(|state| state.requests.push(method.clone()));
        self.until(|state| state.hanging != method).await;
        let mut body = String::new();
        self.state.send_modify(|state| {
            let replaced = state.bodies.get(method.as_str()).cloned();
            body = replaced.unwrap_or_else(|| self.perform(state, &method, &request).to_string());
        });
        Ok(http::Response::new(body.into()))
    }

    fn perform(&self, state: &mut State, method: &str, request: &Value) -> Value {
        let field = |name: &str| request[name].as_str().unwrap_or_default().to_owned();
        let (name, id) = (field("Name"), field("ID"));
        match method {
            "Activate" => json!({ "Implements": ["VolumeDriver"] }),
            "Capabilities" => json!({ "Capabilities": { "Scope": "global" } }),
            "Create" if state.volumes.insert(name.clone()) => json!({ "Err": "" }),
            "Remove" if state.volumes.remove(&name) => json!({}),
            "Get" if state.volumes.contains(&name) => {
                json!({ "Volume": { "Name": name, "Status": { "Pool": "a" } } })
            }
            "List" => {
                let volumes = state.volumes.iter().map(|name| json!({ "Name": name }));
                json!({ "Volumes": volumes.collect::<Vec<_>>() })
            }
            "Path" => json!({ "Mountpoint": self.data }),
            "Mount" if state.mounts.insert(id.clone()) => json!({ "Mountpoint": self.data }),
            "Unmount" if state.mounts.remove(&id) => json!({}),
            _ => json!({ "Err": "refused" }),
        }
    }
}

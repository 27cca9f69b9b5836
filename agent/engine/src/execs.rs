//! Exec instances: processes that users start in containers. They can be inspected after they exit.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_proto::ContainerId;
use swarm_proto::recent::text_bytes;
use swarm_runtime::{ExecInput, ExecOutput, ExecSession};
use swarm_sys::owner::Owner;
use tokio::sync::{mpsc, watch};

use crate::error::ContainerError;
use crate::request::NewExec;
use crate::view::ExecView;

/// Number of exec instances retained. Beyond that, the oldest non-running instance is evicted.
const RETAINED_MAX: usize = 2048;
/// The same limit for the size of their requests, in bytes.
const RETAINED_BYTES: usize = 16 << 20;
/// The size beyond which the oldest instance that has exited is evicted.
const EXITED_BYTES: usize = 1 << 20;
/// Capacity, in chunks, of the queues to and from a client.
const QUEUE: usize = 4;

/// How long a resize request waits for the process to start, as in Docker.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// An exec instance.
#[derive(Clone)]
pub(crate) struct Exec {
    pub owner: Owner,
    pub new: NewExec,
    pub view: ExecView,
    started: bool,
    /// The approximate memory of this instance.
    bytes: usize,
    /// Input channel of the process; `None` until it has started. Resize requests wait for the
    /// channel.
    input: watch::Sender<Option<mpsc::Sender<ExecInput>>>,
}

#[derive(Default)]
struct Known {
    execs: BTreeMap<String, Exec>,
    /// The IDs of `execs`, in the order of their creation or exit.
    order: VecDeque<String>,
}

impl Known {
    /// Evicts the oldest instances that do not run, until one of this size fits.
    fn make_room(&mut self, needed: usize) {
        let Self { execs, order } = self;
        let mut bytes = needed + execs.values().map(|exec| exec.bytes).sum::<usize>();
        let exited = execs.values().filter(|exec| exec.view.exit_code.is_some());
        let mut exited: usize = exited.map(|exec| exec.bytes).sum();
        order.retain(|id| {
            let exec = &execs[id];
            let has_exited = exec.view.exit_code.is_some();
            let is_full = execs.len() >= RETAINED_MAX || bytes > RETAINED_BYTES;
            let is_evicted =
                !exec.view.running && (is_full || (has_exited && exited > EXITED_BYTES));
            if is_evicted {
                bytes -= exec.bytes;
                exited -= if has_exited { exec.bytes } else { 0 };
                execs.remove(id);
            }
            !is_evicted
        });
    }
}

/// All exec instances of this node.
#[derive(Clone, Default)]
pub(crate) struct Execs(Arc<Mutex<Known>>);

impl Execs {
    /// Registers an exec instance and returns its ID.
    pub fn add(&self, owner: Owner, container: String, new: NewExec) -> String {
        let id = hex::encode(rand::random::<[u8; 32]>());
        let view = ExecView {
            id: id.clone(),
            container,
            docker_config: new.docker_config.clone(),
            command: new.config.command.clone(),
            tty: new.config.tty.is_some(),
            user: new.config.user.clone(),
            running: false,
            exit_code: None,
            pid: 0,
        };
        let config = &new.config;
        let texts = [&id, &new.docker_config, &config.user, &config.dir];
        let texts = text_bytes(config.command.iter().chain(&config.env).chain(texts));
        let exec = Exec {
            // The view has a copy of most texts.
            bytes: size_of::<Exec>() + 2 * texts,
            owner,
            new,
            view,
            started: false,
            input: watch::Sender::new(None),
        };
        let mut known = self.0.lock();
        known.make_room(exec.bytes);
        known.execs.insert(id.clone(), exec);
        known.order.push_back(id.clone());
        id
    }

    pub fn get(&self, id: &str) -> Result<Exec, ContainerError> {
        let found = self.0.lock().execs.get(id).cloned();
        found.ok_or_else(|| ContainerError::not_found(format!("No such exec instance: {id}")))
    }

    /// Marks the instance as started. Only the first caller succeeds.
    pub fn claim(&self, id: &str) -> Result<Exec, ContainerError> {
        let mut known = self.0.lock();
        let exec = known.execs.get_mut(id);
        let exec =
            exec.ok_or_else(|| ContainerError::not_found(format!("No such exec instance: {id}")))?;
        if exec.started {
            let text = if exec.view.running {
                format!("exec {id} is already running")
            } else {
                format!("exec command {id} has already run")
            };
            return Err(ContainerError::conflict(text));
        }
        exec.started = true;
        Ok(exec.clone())
    }

    /// Returns the IDs of the container's exec instances that have not ended.
    pub fn of(&self, container: &str) -> Vec<String> {
        let known = self.0.lock();
        let all = known.order.iter().filter_map(|id| known.execs.get(id));
        all.filter(|exec| exec.view.container == container && exec.view.exit_code.is_none())
            .map(|exec| exec.view.id.clone())
            .collect()
    }

    /// Drops the exec instances of a removed container.
    pub fn forget(&self, container: &ContainerId) {
        let mut known = self.0.lock();
        let owner = Owner::Container(container.clone());
        known.execs.retain(|_, exec| exec.owner != owner);
        let Known { execs, order } = &mut *known;
        order.retain(|id| execs.contains_key(id));
    }

    /// Records that the process has exited or failed to start.
    pub fn ended(&self, id: &str, code: i32) {
        self.change(id, |exec| {
            (exec.view.running, exec.view.exit_code) = (false, Some(code));
            exec.input.send_replace(None);
        });
        // The client is about to inspect it, however long it has run.
        let order = &mut self.0.lock().order;
        let moved = order
            .iter()
            .rposition(|it| it == id)
            .and_then(|at| order.remove(at));
        order.extend(moved);
    }

    fn change(&self, id: &str, change: impl FnOnce(&mut Exec)) {
        if let Some(exec) = self.0.lock().execs.get_mut(id) {
            change(exec);
        }
    }

    /// Resizes the process's terminal. Waits for the process to start, because clients resize
    /// immediately after sending the start request.
    pub async fn resize(&self, id: &str, rows: u16, columns: u16) -> Result<(), ContainerError> {
        let not_running = || ContainerError::conflict(format!("exec {id} is not running"));
        let exec = self.get(id)?;
        if exec.view.exit_code.is_some() {
            return Err(not_running());
        }
        let mut input = exec.input.subscribe();
        let started = tokio::time::timeout(START_TIMEOUT, input.wait_for(Option::is_some));
        let input = match started.await {
            Ok(Ok(input)) => input.clone(),
            _ => None,
        };
        let input = input.ok_or_else(not_running)?;
        let sent = input.send(ExecInput::Resize(rows, columns)).await;
        sent.map_err(|_| not_running())
    }

    /// Relays input and output between a client and the exec process, and keeps the process running
    /// if the client disconnects. Calls `ended` with the exit code.
    pub fn proxy(
        &self,
        id: &str,
        session: ExecSession,
        ended: impl FnOnce(i32) + Send + 'static,
    ) -> ExecSession {
        let ExecSession { pid, input, output } = session;
        self.change(id, |exec| {
            (exec.view.running, exec.view.pid) = (true, pid);
            exec.input.send_replace(Some(input.clone()));
        });
        let (client_input, commands) = mpsc::channel(QUEUE);
        let (answers, client_output) = mpsc::channel(QUEUE);
        let (execs, id) = (self.clone(), id.to_owned());
        // This Tokio task ends when the process exits.
        tokio::spawn(async move {
            let code = tokio::select! {
                code = pass_output(output, answers, |code| execs.ended(&id, code)) => code,
                () = pass_input(commands, input) => -1,
            };
            execs.ended(&id, code);
            ended(code);
        });
        ExecSession {
            pid,
            input: client_input,
            output: client_output,
        }
    }
}

/// Forwards client input. Never returns, because output may continue after input has ended.
async fn pass_input(mut client: mpsc::Receiver<ExecInput>, process: mpsc::Sender<ExecInput>) {
    while let Some(next) = client.recv().await {
        if process.send(next).await.is_err() {
            break;
        }
    }
    // The client has closed its input or disconnected.
    let _ = process.send(ExecInput::Close).await;
    std::future::pending().await
}

/// Forwards output until the process exits, and discards it if the client has disconnected. Records
/// the exit code before sending it, so that the client's next inspect request finds the code.
async fn pass_output(
    mut process: mpsc::Receiver<ExecOutput>,
    client: mpsc::Sender<ExecOutput>,
    ended: impl Fn(i32),
) -> i32 {
    while let Some(next) = process.recv().await {
        let exit = match next {
            ExecOutput::Exit(code) => Some(code),
            _ => None,
        };
        exit.into_iter().for_each(&ended);
        // Ignore the error: sending fails only if the client has disconnected.
        let _ = client.send(next).await;
        if let Some(code) = exit {
            return code;
        }
    }
    -1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session() -> (
        ExecSession,
        mpsc::Sender<ExecOutput>,
        mpsc::Receiver<ExecInput>,
    ) {
        let (input, commands) = mpsc::channel(1);
        let (answers, output) = mpsc::channel(1);
        (
            ExecSession {
                pid: 7,
                input,
                output,
            },
            answers,
            commands,
        )
    }

    #[tokio::test]
    async fn an_exec_survives_its_client_and_records_its_exit_code() {
        let execs = Execs::default();
        let id = execs.add(
            Owner::Container("c".into()),
            "c".to_owned(),
            NewExec::default(),
        );
        execs.claim(&id).unwrap();
        assert!(execs.claim(&id).is_err());
        let (session, answers, mut commands) = session();
        let (told, end) = tokio::sync::oneshot::channel();
        drop(execs.proxy(&id, session, |code| {
            let _ = told.send(code);
        }));
        assert!(execs.get(&id).unwrap().view.running);
        assert!(matches!(commands.recv().await, Some(ExecInput::Close)));
        for _ in 0..100 {
            answers.send(ExecOutput::Stdout("x".into())).await.unwrap();
        }
        answers.send(ExecOutput::Exit(3)).await.unwrap();
        drop(answers);
        assert_eq!(end.await, Ok(3));
        let view = execs.get(&id).unwrap().view;
        assert_eq!((view.running, view.exit_code), (false, Some(3)));
        execs.forget(&"c".into());
        assert!(execs.get(&id).is_err());
    }

    #[test]
    fn the_oldest_execs_are_evicted() {
        let execs = Execs::default();
        let add = || execs.add(Owner::Node, String::new(), NewExec::default());
        let first = add();
        for _ in 0..RETAINED_MAX {
            add();
        }
        assert!(execs.get(&first).is_err());
        assert_eq!(execs.0.lock().execs.len(), RETAINED_MAX);
    }

    #[test]
    fn large_execs_are_evicted_sooner_and_in_the_order_of_their_exits() {
        let execs = Execs::default();
        let large = NewExec {
            docker_config: "x".repeat(EXITED_BYTES / 10),
            ..NewExec::default()
        };
        let add = || execs.add(Owner::Node, String::new(), large.clone());
        let slow = add();
        (0..20).for_each(|_| execs.ended(&add(), 0));
        execs.ended(&slow, 3);
        add();
        assert_eq!(execs.get(&slow).unwrap().view.exit_code, Some(3));
        assert_eq!(execs.0.lock().execs.len(), 5);
        (0..200).for_each(|_| drop(add()));
        assert!(execs.0.lock().execs.len() < 80);
    }
}

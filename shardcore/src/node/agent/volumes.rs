//! Passes the control plane's orders about volumes on, and collects what it needs to know of them. Scope: part of [`Agent`].

use std::path::PathBuf;

use felix_control::LoadAck;
use felix_control::storage::{VolumeMove, VolumeSample};
use felix_datapath::admin::logs::{CarriesOrders, LogRegistry};
use felix_datapath::admin_messages::{LogOrder, TransferReport};
use felix_logstore::id::ShardKey;
use felix_wire::id::CoreId;

use super::Agent;
use super::definitions::Definitions;
use super::voters::Memberships;
use crate::node::log_names::LogNames;
use crate::node::volumes::Volumes;

impl Agent {
    /// Gives the agent the broker's storage, and the directories that it starts without. Call it before `start_calls`.
    pub(crate) fn use_volumes(&mut self, volumes: Volumes, roots: &[PathBuf], skipped: Vec<VolumeSample>) {
        self.load.use_volumes(roots, volumes.ids(), skipped);
        self.volumes = volumes;
        self.process.storage = !roots.is_empty();
        self.names = LogNames::new(roots.to_vec());
        self.definitions = Definitions::open(roots);
        self.routes.memberships = Memberships::open(roots);
    }

    /// Takes a core's progress with a log's move between volumes.
    pub(crate) fn take_transfer(&mut self, key: ShardKey, report: TransferReport, logs: &mut LogRegistry) {
        self.volume_moves.report(key, report, logs, self.clock.now());
    }

    pub(super) fn take_load_ack(&mut self, ack: Option<LoadAck>) {
        self.load.handle_reply(ack.as_ref());
        if let Some(orders) = ack.and_then(|ack| ack.volumes) {
            self.set_draining(&orders.draining);
            let wanted = |VolumeMove { shard, to, .. }: &VolumeMove| Some((*shard, self.volume_of(to)?));
            self.volume_moves.want(orders.moves.iter().filter_map(wanted).collect());
        }
    }

    /// Sends the cores what has changed about their space and the speed of copies.
    pub(super) fn send_limits(&mut self, links: &mut impl CarriesOrders) {
        for (logs, core) in self.load.volume_use(&self.routes.last).into_iter().flatten().zip(0..) {
            links.order(CoreId(core), LogOrder::VolumeUse(logs));
        }
        if let Some(orders) = self.load.copy_orders() {
            (0..self.process.cores).for_each(|core| links.order(CoreId(core), LogOrder::Copies(orders)));
        }
    }

    pub(super) fn set_draining(&mut self, ids: &[String]) {
        self.draining = ids.iter().filter_map(|id| self.volume_of(id)).collect();
    }

    /// Call it before each measurement. The next start may do without a volume before it is reported as drained.
    pub(super) fn describe_volumes(&mut self, logs: &LogRegistry) {
        self.load.describe_logs(logs, self.volume_moves.progress());
        let volumes = self.load.volumes().iter().zip(0..);
        self.volumes
            .set_retired(volumes.filter(|(volume, _)| volume.draining && volume.logs == 0).map(|(_, at)| at));
    }

    fn volume_of(&self, id: &str) -> Option<u16> {
        self.volumes.ids().zip(0..).find(|(known, _)| *known == id).map(|(_, at)| at)
    }
}

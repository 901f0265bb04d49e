//! Generates a series of operations from a seed, with the faults that interrupt their commands.

mod declarations;
mod rollbacks;
mod surprises;

use std::{collections::BTreeSet, time::Duration};

use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use weft_model::CollectTree as _;

use super::{
    definition::{BROKEN, Role, Service},
    faults::Fault,
    invariants,
    operator::{Edit, Operator, SETTLING_TIME},
};

/// The number of operations after the first deployment.
const OPERATIONS: usize = 2;
/// The most commands that are interrupted in a row.
const MAX_INTERRUPTIONS: usize = 3;
/// Estimates of the number of steps in a command, over which its fault is spread.
const STEPS_OF_MOVE: usize = 60;
const STEPS_OF_UPDATE: usize = 25;

pub(super) struct Scenario {
    operator: Operator,
    random: StdRng,
    host_count: usize,
    /// The number of the latest version of any part of the project.
    version: u32,
}

impl Scenario {
    pub(super) fn new(operator: Operator, random: StdRng) -> Self {
        let host_count = operator.world.lock().hosts.len();
        Self { operator, random, host_count, version: 1 }
    }

    pub(super) async fn run(&mut self) {
        self.deploy_first().await;
        for _ in 0..OPERATIONS {
            self.operator.wait(SETTLING_TIME).await;
            match self.random.random_range(0..12) {
                0..4 => self.move_services().await,
                4..7 => self.release().await,
                7..10 => self.release_broken().await,
                10 => self.release_without_host().await,
                _ => self.take_down().await,
            }
        }
        self.operator.expect_no_change().await;
    }

    /// Interrupts one move at each of its steps in turn, and each time starts from the same state.
    pub(super) async fn interrupt_every_step(&mut self) {
        self.deploy_first().await;
        self.operator.wait(SETTLING_TIME).await;

        // Move the database back to a host that has its placeholders.
        let database = self.operator.wish.definition.service("db").clone();
        let home = self.operator.wish.hosts["db"].clone();
        self.move_away(&database);
        self.converge(STEPS_OF_MOVE).await;
        self.operator.wait(SETTLING_TIME).await;
        self.operator.place("db", home);
        self.edit_any();

        let operator = self.operator.clone();
        let world = operator.world.lock().clone();
        for position in 0.. {
            self.operator = operator.clone();
            let mut restored = world.clone();
            restored.coverage = self.operator.world.lock().coverage.clone();
            *self.operator.world.lock() = restored;
            world.hosts[0].restore_disk();

            let fault = Fault { position, kinds: Vec::new(), ..self.fault(1) };
            let ending = self.operator.deploy(&[], Some(fault)).await;
            if !ending.was_interrupted {
                assert!(position > 0, "the move has no step");
                return self.operator.expect_success(&ending);
            }

            self.intervene();
            let ending = self.operator.deploy_as_advised(None).await;
            self.operator.expect_success(&ending);
        }
    }

    async fn deploy_first(&mut self) {
        if self.random.random_bool(0.4) {
            self.operator.plain_up(0);
            self.operator.wait(SETTLING_TIME).await;
        }
        for service in self.services_where(|service| service.owner().is_none()) {
            self.place(&service);
        }
        self.converge(STEPS_OF_MOVE).await;
    }

    async fn move_services(&mut self) {
        self.choose_moves();
        if self.random.random_bool(0.3) {
            self.edit_any();
        }
        self.converge(STEPS_OF_MOVE).await;
    }

    async fn release(&mut self) {
        let name = self.edit_any();
        if self.random.random_bool(0.4) {
            self.edit_any();
        }
        if self.random.random_bool(0.2) {
            self.operator.deploy(&[&name], None).await;
        }
        self.converge(STEPS_OF_UPDATE).await;
    }

    async fn release_broken(&mut self) {
        let service = self.pick_service();
        let edit = self.pick_edit(&service);
        self.break_and_mend(service, edit, BROKEN).await;
    }

    /// Deploys a version of one service that has the word `defect`, reboots all hosts, and deploys a fix.
    async fn break_and_mend(&mut self, service: Service, edit: Edit, defect: &str) {
        let version = self.next_version();
        self.operator.edit(&service.name, edit, &format!("{version}-{defect}"));
        self.operator.is_release_broken = true;

        let mut fault = self.random.random_bool(0.6).then(|| self.fault(STEPS_OF_UPDATE / 2));
        loop {
            let ending = self.operator.deploy(&[], fault.take()).await;
            assert!(ending.result.is_err(), "unnoticed failure: a broken release has succeeded");
            self.check_contained(&service);
            if !ending.was_interrupted {
                break;
            }
            self.pause().await;
        }

        if self.random.random_bool(0.7) {
            (0..self.host_count).for_each(|host| self.operator.boot(host));
            self.operator.wait(SETTLING_TIME).await;
            self.check_contained(&service);
        }

        let version = self.next_version();
        self.operator.edit(&service.name, edit, &version);
        self.operator.is_release_broken = false;
        self.converge(STEPS_OF_UPDATE).await;
    }

    /// The command may refuse or fail while the host is off, but must break no invariant.
    async fn release_without_host(&mut self) {
        let host = self.random.random_range(1..self.host_count);
        self.operator.power_off(host);
        self.edit_any();
        if self.random.random_bool(0.3) {
            let service = self.pick_service();
            if service.owner().is_none() {
                self.move_away(&service);
            }
        }

        let fault = self.random.random_bool(0.3).then(|| self.fault(STEPS_OF_UPDATE));
        self.operator.deploy(&[], fault).await;
        self.operator.boot(host);
        self.pause().await;
        self.converge(STEPS_OF_UPDATE).await;
    }

    async fn take_down(&mut self) {
        for host in 0..self.host_count {
            if self.random.random_bool(0.7) {
                self.operator.plain_down(host);
            }
        }
        if self.random.random_bool(0.5) {
            self.move_services().await;
        } else {
            self.converge(STEPS_OF_UPDATE).await;
        }
    }

    /// Repeats the command until no fault interrupts it. It must then have succeeded.
    async fn converge(&mut self, expected_steps: usize) {
        for attempt in 0.. {
            let chance = if attempt == 0 { 0.9 } else { 0.4 };
            let is_disturbed = attempt < MAX_INTERRUPTIONS && self.random.random_bool(chance);
            let fault = is_disturbed.then(|| self.fault(expected_steps));

            let ending = self.operator.deploy_as_advised(fault).await;
            if !ending.was_interrupted {
                return self.operator.expect_success(&ending);
            }
            self.intervene();
            self.pause().await;
        }
    }

    /// Lets something happen between an interrupted command and the next.
    fn intervene(&mut self) {
        let host = self.random.random_range(0..self.host_count);
        match self.random.random_range(0..8) {
            0 => self.operator.boot(host),
            1 | 2 => self.operator.plain_up(host),
            3 | 4 => {
                let database = self.operator.wish.definition.service("db").clone();
                self.move_away(&database);
            }
            5 => drop(self.edit_any()),
            _ => {}
        }
    }

    async fn pause(&mut self) {
        let duration = *[Duration::from_secs(1), SETTLING_TIME].choose(&mut self.random).unwrap();
        self.operator.wait(duration).await;
    }

    fn check_contained(&self, service: &Service) {
        invariants::check_contained(&self.operator.world.lock().hosts, &service.name);
    }

    fn choose_moves(&mut self) {
        for service in self.services_where(|service| service.owner().is_none()) {
            if service.name == "db" || self.random.random_bool(0.3) {
                self.move_away(&service);
            }
        }
    }

    /// Gives a service other hosts, if the cluster has enough.
    fn move_away(&mut self, service: &Service) {
        let present = self.operator.wish.hosts[&service.name].clone();
        let has_choice = service.role != Role::Replicated || self.host_count > 2;
        while has_choice && self.operator.wish.hosts[&service.name] == present {
            self.place(service);
        }
    }

    fn place(&mut self, service: &Service) {
        let count = match service.role {
            Role::Replicated => self.random.random_range(2..=self.host_count),
            _ => 1,
        };
        let all: Vec<_> = (1..=self.host_count).map(|number| format!("h{number}")).collect();
        let hosts: BTreeSet<_> = all.sample(&mut self.random, count).cloned().collect_tree();
        self.operator.place(&service.name, hosts);
    }

    /// Gives a part of some service a good version, and returns that service's name.
    fn edit_any(&mut self) -> String {
        let service = self.pick_service();
        let edit = self.pick_edit(&service);
        let version = self.next_version();
        self.operator.edit(&service.name, edit, &version);
        service.name
    }

    fn pick_service(&mut self) -> Service {
        let services = &self.operator.wish.definition.services;
        let weight = |service: &Service| if service.role == Role::Replicated { 3 } else { 1 };
        services.choose_weighted(&mut self.random, weight).unwrap().clone()
    }

    fn pick_edit(&mut self, service: &Service) -> Edit {
        let mut edits = vec![Edit::Setting, Edit::Image, Edit::MovedTag];
        for &mount in service.mounts.iter().filter(|mount| !mount.holds_rows()) {
            edits.extend([Edit::Replace(mount), Edit::Overwrite(mount)]);
        }
        *edits.choose(&mut self.random).unwrap()
    }

    fn services_where(&self, test: impl Fn(&Service) -> bool) -> Vec<Service> {
        let services = self.operator.wish.definition.services.iter();
        services.filter(|service| test(service)).cloned().collect()
    }

    fn next_version(&mut self) -> String {
        self.version += 1;
        self.version.to_string()
    }

    fn fault(&mut self, expected_steps: usize) -> Fault {
        Fault::random(expected_steps, &mut self.random)
    }
}

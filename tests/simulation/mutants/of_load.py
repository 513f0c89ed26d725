"""Planted bugs in scheduling and load shedding: one per rule, plus some that only the overload simulation detects."""

from artemis.api.http.repeated_heartbeats import HeartbeatRepeater
from artemis.api.load.lane import Lane
from artemis.api.load.meter import CpuShare
from artemis.api.load.queue import Accounts, Turn, WorkQueue
from artemis.api.load.verdict import OverloadReporter
from artemis.api.server.acceptor import Acceptor
from artemis.api.server.http_protocol import HttpProtocol
from artemis.api.service.discovery.feed import Subscription
from artemis.api.service.waiters import WaiterIndex
from tests.simulation.mutants.mutant import Named, mutant, rewrite

QUEUE = "unit/api/load/test_queue.py::test_"
METER = "unit/api/load/test_meter.py::test_"
ACCEPTOR = "unit/api/server/test_acceptor.py::test_"
HTTP = "unit/api/server/test_http_protocol.py::test_"
REPEATS = "unit/api/http/test_repeated_heartbeats.py::test_"
FEED = "unit/api/service/test_feed.py::test_"
FLEET = "simulation/test_overload.py::test_a_scenario_keeps_all_promises"
SKIPS = Named(QUEUE + "only_a_few_renewals_and_bookmarks_skip_the_queue")
DEFERS = Named(QUEUE + "an_exhausted_quota_defers_closes_and_changes_but_does_not_stop_them")


@mutant("P4", "meter.CpuShare.on_lag", Named(FLEET + "[cap-0.6]"))
def never_measure_the_cpu_share(patch):
    patch.setattr(CpuShare, "on_lag", lambda *_: None)


@mutant("P4", "verdict.OverloadReporter.on_sample", Named(FLEET + "[slow-follower]"))
def never_report_missed_heartbeats(patch):
    patch.setattr(OverloadReporter, "on_sample", lambda *_: None)


@mutant("P4", "queue.WorkQueue._serve_lane", Named(QUEUE + "urgent_kinds_get_most_of_the_time_but_not_all"))
def give_all_kinds_the_same_weight(patch):
    rewrite(patch, WorkQueue._serve_lane, " / lane.weight", "")


@mutant("P4", "queue.WorkQueue._serve_lane", Named(QUEUE + "urgent_kinds_get_most_of_the_time_but_not_all"))
def let_an_idle_kind_save_up_time(patch):
    rewrite(patch, WorkQueue._serve_lane, "= self._virtual_time +", "+=")


@mutant("P4", "queue.WorkQueue.__init__", Named(QUEUE + "work_that_has_begun_goes_before_new_work"))
def weigh_begun_work_like_new_work(patch):
    rewrite(patch, WorkQueue.__init__, "2 * weight", "weight")


@mutant("P4", "queue.WorkQueue.spend", Named(QUEUE + "iterations_stay_short_with_any_share_of_a_core"))
def never_end_an_iteration(patch):
    rewrite(patch, WorkQueue.spend, "self._spent_s >= ITERATION_S", "0 >= ITERATION_S")


@mutant("P4", "queue.WorkQueue.spend", Named(QUEUE + "iterations_stay_short_with_any_share_of_a_core"))
def budget_for_a_whole_core(patch):
    rewrite(patch, WorkQueue.spend, " * self.cpu_share.value", "")


@mutant("P4", "queue.WorkQueue._serve_lane", Named(QUEUE + "iterations_stay_short_with_any_share_of_a_core"))
def keep_whole_slices_with_scarce_cpu(patch):
    rewrite(patch, WorkQueue._serve_lane, "SLICE_S / 5", "SLICE_S")


@mutant("P4", "queue.Account.must_wait", SKIPS)
def queue_every_renewal(patch):
    patch.setattr("artemis.api.load.queue.URGENT", frozenset())


@mutant("P4", "queue.WorkQueue.may_skip_queue", SKIPS)
def let_renewals_fill_an_iteration(patch):
    rewrite(patch, WorkQueue.may_skip_queue.fget, "self._urgent_s < URGENT_S", "True")


@mutant("P4", "queue.WorkQueue.may_skip_queue", SKIPS)
def let_renewals_overtake_queued_ones(patch):
    rewrite(patch, WorkQueue.may_skip_queue.fget, 'self._lanes["renewal", True, False]', "False")


@mutant("P4", "queue.WorkQueue._eligible_lanes", DEFERS)
def defer_nothing(patch):
    rewrite(patch, WorkQueue._eligible_lanes, "self.cpu_share.is_exhausted", "False")


@mutant("P4", "queue.WorkQueue._serve_step", DEFERS)
def defer_for_as_long_as_the_limit_lasts(patch):
    rewrite(patch, WorkQueue._serve_step, "now + LATE_S", "inf")


@mutant("P4", "meter.CpuShare.on_lag", DEFERS)
def defer_although_cpu_is_left(patch):
    rewrite(patch, CpuShare.on_lag, "self._waits_s[-1] > 0", "True")


@mutant(
    "P4", "meter.CpuShare.on_lag", Named(METER + "the_share_of_a_busy_process_is_found_however_long_its_stalls_are")
)
def see_only_the_stalls_that_delay_a_timer(patch):
    rewrite(patch, CpuShare.on_lag, "len(waits_s) * INTERVAL_S", "0")


@mutant(
    "P4",
    "queue.WorkQueue.is_pausing",
    Named(QUEUE + "a_request_waits_for_one_long_step_of_a_greedy_client_however_many_it_has"),
)
def never_throttle(patch):
    rewrite(patch, WorkQueue.is_pausing, "self._debt_s >= SLICE_S", "False")


@mutant("P4", "queue.WorkQueue.is_pausing", Named(QUEUE + "a_client_that_is_alone_loses_no_time"))
def throttle_without_contention(patch):
    rewrite(patch, WorkQueue.is_pausing, "now >= self._contended_until", "False")


@mutant("P4", "queue.WorkQueue.charge", Named(QUEUE + "a_client_is_not_throttled_for_the_sake_of_its_own_heartbeats"))
def let_a_client_contend_with_itself(patch):
    rewrite(patch, WorkQueue.charge, "account.owner != self._last_heavy", "True")


@mutant("P4", "queue.WorkQueue._sample_cpu", Named(QUEUE + "greedy_clients_get_a_little_when_the_others_leave_nothing"))
def all_but_starve_heavy_clients(patch):
    rewrite(patch, WorkQueue._sample_cpu, "MINIMUM_SHARE", "MINIMUM_SHARE / 2")


@mutant("P4", "queue.WorkQueue.charge", Named(QUEUE + "a_client_that_was_greedy_is_forgiven"))
def remember_a_flood_for_long(patch):
    rewrite(patch, WorkQueue.charge, "now + OVERDUE_S", "inf")


@mutant(
    "P4",
    "queue.WorkQueue.charge",
    Named(QUEUE + "a_client_is_not_charged_for_the_time_in_which_the_process_was_stopped"),
)
def charge_a_client_for_a_pause(patch):
    rewrite(patch, WorkQueue.charge, "min(seconds, self", "max(seconds, self")


@mutant("P4", "queue.Accounts.__missing__", Named(QUEUE + "a_flood_of_reads_does_not_delay_other_work_of_its_address"))
def keep_one_account_for_all_kinds(patch):
    rewrite(patch, Accounts.__missing__, "return account", "return self['request']")


@mutant("P4", "queue.WorkQueue.overdue_clients", Named(QUEUE + "only_work_that_may_renew_counts_as_overdue"))
def take_an_overdue_read_for_a_heartbeat(patch):
    rewrite(patch, WorkQueue.overdue_clients, "kind in MAY_RENEW", "True")


@mutant("P4", "lane.Lane.pop", Named(QUEUE + "late_work_starts_mostly_with_the_newest_and_none_starves"))
def serve_late_work_in_order(patch):
    rewrite(patch, Lane.pop, "self._turn % 8 >= 2", "False")


@mutant("P4", "lane.Lane.pop", Named(QUEUE + "a_client_with_many_steps_gets_every_other_turn"))
def treat_a_served_client_as_new(patch):
    rewrite(patch, Lane.pop, "self._served[owner] =", "self._unserved[owner] =")


@mutant("P4", "meter.CpuShare.on_lag", Named(METER + "the_share_of_a_core_follows_repeated_stalls"))
def take_one_pause_for_a_cpu_limit(patch):
    rewrite(patch, CpuShare.on_lag, "[:-1]", "")


@mutant("P4", "meter.CpuShare.on_lag", Named(METER + "the_share_of_a_core_follows_repeated_stalls"))
def take_a_busy_machine_for_scarce_cpu(patch):
    rewrite(patch, CpuShare.on_lag, "SHARE_SAMPLES * INTERVAL_S", "0")


@mutant(
    "P4",
    "acceptor.Acceptor._open",
    Named(ACCEPTOR + "under_overload_mostly_the_newest_are_served_and_the_rest_are_told_to_retry"),
)
def admit_connections_without_cost(patch):
    rewrite(patch, Acceptor._open, "CONNECTION_S", "0")


@mutant("P4", "acceptor.Acceptor._shed_overdue", Named(ACCEPTOR + "a_shed_tls_connection_gets_no_plaintext"))
def never_shed_a_connection(patch):
    rewrite(patch, Acceptor._shed_overdue, "OVERDUE_S", "3_600")


@mutant(
    "P4",
    "acceptor.Acceptor._add",
    Named(ACCEPTOR + "probes_and_heartbeats_of_every_protocol_are_served_under_overload"),
)
def admit_heartbeats_like_other_connections(patch):
    rewrite(patch, Acceptor._add, "urgent-connection", "connection")


@mutant("P4", "acceptor.Acceptor._add", Named(ACCEPTOR + "an_address_that_floods_does_not_get_others_shed"))
def admit_a_flood_of_probes_first(patch):
    rewrite(patch, Acceptor._add, " and not self._waiting", "")


@mutant(
    "P4",
    "acceptor.Acceptor._accept_batch",
    Named(ACCEPTOR + "an_address_that_floods_does_not_keep_others_in_the_kernel"),
)
def let_a_flood_fill_the_acceptor(patch):
    rewrite(patch, Acceptor._accept_batch, "self._shed_flood()", "pass")


@mutant(
    "P4", "acceptor.Acceptor._shed", Named(ACCEPTOR + "only_a_shed_connection_that_may_renew_counts_as_turned_away")
)
def take_a_shed_read_for_a_heartbeat(patch):
    rewrite(patch, Acceptor._shed, "waiting.may_renew", "True")


@mutant(
    "P4",
    "acceptor.Acceptor._update_backpressure",
    Named(ACCEPTOR + "the_kernel_turns_connections_away_while_shedding_would_take_most_of_the_time"),
)
def never_apply_backpressure(patch):
    patch.setattr(Acceptor, "_update_backpressure", lambda *_: None)


@mutant(
    "P4",
    "acceptor.Acceptor._update_backpressure",
    Named(ACCEPTOR + "the_less_cpu_a_process_gets_the_fewer_clients_may_wait_for_it"),
)
def count_the_share_of_raft_towards_admissions(patch):
    rewrite(patch, Acceptor._update_backpressure, " * share.value", "")


@mutant(
    "P4",
    "acceptor.Acceptor._update_backpressure",
    Named(ACCEPTOR + "backpressure_outlasts_a_brief_lull_and_ends_without_another_connection"),
)
def end_backpressure_in_every_lull(patch):
    rewrite(patch, Acceptor._update_backpressure, ">= LATE_S", ">= 0")


@mutant(
    "P4",
    "acceptor.Acceptor._update_backpressure",
    Named(ACCEPTOR + "the_kernel_turns_connections_away_while_shedding_would_take_most_of_the_time"),
)
def apply_backpressure_for_one_address(patch):
    rewrite(patch, Acceptor._update_backpressure, "self._waiting_of", "self._waiting")


@mutant(
    "P4",
    "http_protocol.HttpProtocol._serve",
    Named(HTTP + "only_an_overdue_request_whose_client_has_left_is_refused_unread"),
)
def serve_clients_that_have_left(patch):
    rewrite(patch, HttpProtocol._serve, "waited_s >= OVERDUE_S", "False")


@mutant(
    "P4", "http_protocol.HttpProtocol.eof_received", Named(HTTP + "a_busy_server_closes_an_abandoned_connection_later")
)
def close_connections_at_once(patch):
    rewrite(patch, HttpProtocol.eof_received, "account.must_wait", "False")


@mutant(
    "P4",
    "http_protocol.HttpProtocol.queue_handshake",
    Named(HTTP + "a_tls_client_that_leaves_counts_as_turned_away_only_if_the_server_delayed_it"),
)
def ignore_an_abandoned_handshake(patch):
    rewrite(patch, HttpProtocol.queue_handshake, "= True", "= False")


@mutant(
    "P4", "http_protocol.HttpProtocol._serve", Named(REPEATS + "only_a_heartbeat_outlasts_its_timeout_in_the_backlog")
)
def count_the_queue_against_a_heartbeat(patch):
    rewrite(patch, HttpProtocol._serve, "elapsed() - waited_s", "elapsed()")


@mutant(
    "P4",
    "repeated_heartbeats.HeartbeatRepeater._join",
    Named(REPEATS + "a_wait_for_scarce_cpu_does_not_shorten_the_timeout_of_a_repeat"),
)
def count_scarce_cpu_against_a_repeat(patch):
    rewrite(patch, HeartbeatRepeater._join, "if lacks_cpu", "if False")


@mutant(
    "P4",
    "repeated_heartbeats.HeartbeatRepeater.wait",
    Named(REPEATS + "repeats_beyond_the_capacity_of_a_starved_process_are_shed"),
)
def accept_every_repeat(patch):
    rewrite(patch, HeartbeatRepeater.wait, "self._is_beyond_capacity(heartbeat)", "False")


@mutant(
    "P4",
    "feed.Subscription._on_timer",
    Named(FEED + "a_watcher_whose_changes_are_deferred_gets_bookmarks_and_then_misses_nothing"),
)
def deliver_deferred_changes_with_a_bookmark(patch):
    rewrite(patch, Subscription._on_timer, "self._sink is None", "not self._idle")


@mutant("P4", "waiters.WaiterIndex._wake_batch", Named(FEED + "a_starved_process_wakes_few_watchers_at_a_time"))
def wake_whole_batches_with_scarce_cpu(patch):
    rewrite(patch, WaiterIndex._wake_batch, " // 4", "")


@mutant("P4", "queue.Turn.withdraw", Named(HTTP + "a_lost_connection_leaves_nothing_in_the_work_queue"))
def keep_the_request_of_a_lost_connection(patch):
    patch.setattr(Turn, "withdraw", lambda _: None)


@mutant(
    "P4",
    "http_protocol.HttpProtocol.connection_lost",
    Named(HTTP + "a_tls_client_that_leaves_counts_as_turned_away_only_if_the_server_delayed_it"),
)
def blame_the_server_for_an_impatient_tls_client(patch):
    patch.setattr("artemis.api.server.http_protocol.LATE_S", 0)


@mutant(
    "P4", "queue.WorkQueue.__init__", Named(QUEUE + "a_heavy_client_has_its_newest_work_started_before_it_gives_up")
)
def serve_heavy_clients_in_order(patch):
    rewrite(patch, WorkQueue.__init__, "FAIR_SHARE, LATE_S", "FAIR_SHARE, OVERDUE_S")

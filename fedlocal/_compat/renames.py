"""The table of names that changed since a release, with their current names.

`fedlocal._compat.import_hooks` forwards them, with a warning that gives the present name. So a
renamed module, function, class, member or argument takes a line here, and nothing else.
"""

# Modules, with all that is in them.
MODULES = {
    "fedlocal.api.call_settings": "fedlocal.runs.checkpoints.legacy_digests",
    "fedlocal.api.changed_draws": "fedlocal.runs.checkpoints.changed_draws",
    "fedlocal.api.local_run": "fedlocal.runs.local_run",
    "fedlocal.api.private_calls": "fedlocal.runs.dp_resume",
    "fedlocal.augment": "fedlocal.objective.augment",
    "fedlocal.average": "fedlocal.slots.inner.averaged",
    "fedlocal.bits": "fedlocal.vectors.bits",
    "fedlocal.checkpoint": "fedlocal.runs.checkpoints.checkpoint",
    "fedlocal.cite": "fedlocal.cli.cite",
    "fedlocal.cli.kept_settings": "fedlocal.jobs.kept_settings",
    "fedlocal.cli.legacy_recipes": "fedlocal.jobs.legacy_recipes",
    "fedlocal.cli.private_runs": "fedlocal.jobs.private_runs",
    "fedlocal.cli.provenance": "fedlocal.jobs.provenance",
    "fedlocal.cli.run": "fedlocal.jobs.run",
    "fedlocal.cli.run_files": "fedlocal.jobs.run_files",
    "fedlocal.cli.same_command": "fedlocal.jobs.same_command",
    "fedlocal.client": "fedlocal.rounds.client",
    "fedlocal.client_table": "fedlocal.rounds.population",
    "fedlocal.clients": "fedlocal.data.clients",
    "fedlocal.clock": "fedlocal.rounds.clock",
    "fedlocal.clock.laws": "fedlocal.rounds.clock",
    "fedlocal.clock.trace": "fedlocal.rounds.clock.measured_times",
    "fedlocal.compress": "fedlocal.slots.compress",
    "fedlocal.compress.blocks": "fedlocal.slots.compress.blockwise",
    "fedlocal.compress.dense": "fedlocal.slots.compress.base",
    "fedlocal.compress.largest": "fedlocal.slots.compress.sparse",
    "fedlocal.compress.reset": "fedlocal.slots.compress.error_reset",
    "fedlocal.compress.trigger": "fedlocal.slots.compress.event_trigger",
    "fedlocal.compress.wrap": "fedlocal.slots.compress.wrappers",
    "fedlocal.config.chosen": "fedlocal.config.components",
    "fedlocal.config.first_line": "fedlocal.config.run_banner",
    "fedlocal.config.first_names": "fedlocal._compat.config_names_v1",
    "fedlocal.config.nothing": "fedlocal.config.components",
    "fedlocal.config.own_clients": "fedlocal.config.natural_partition",
    "fedlocal.config.own_method": "fedlocal.config.user_method",
    "fedlocal.config.private_examples": "fedlocal.config.privacy_leaks",
    "fedlocal.config.refusal": "fedlocal.config.errors",
    "fedlocal.config.settings": "fedlocal.config.type_checks",
    "fedlocal.config.unread": "fedlocal.config.unused_settings",
    "fedlocal.config.usual_names": "fedlocal.config.setting_synonyms",
    "fedlocal.correction": "fedlocal.slots.correction",
    "fedlocal.course": "fedlocal.rounds.single_round",
    "fedlocal.data.answers": "fedlocal.data.loaders.text.instructions",
    "fedlocal.data.archive": "fedlocal.data.loaders.npz",
    "fedlocal.data.array_files": "fedlocal.data.loaders.numpy_files",
    "fedlocal.data.characters": "fedlocal.data.loaders.text.characters",
    "fedlocal.data.chat_template": "fedlocal.data.loaders.text.chat_template",
    "fedlocal.data.colour_images": "fedlocal.data.loaders.vision.torchvision_sets",
    "fedlocal.data.conversations": "fedlocal.data.loaders.text.conversations",
    "fedlocal.data.features": "fedlocal.data.loaders.vision.features",
    "fedlocal.data.fedprox_synthetic": "fedlocal.data.loaders.synthetic",
    "fedlocal.data.files": "fedlocal.data.loaders.download",
    "fedlocal.data.heart_disease_data": "fedlocal.data.loaders.heart_disease",
    "fedlocal.data.held_by_nodes": "fedlocal.data.loaders.nodes.on_nodes",
    "fedlocal.data.hospitals": "fedlocal.data.loaders.heart_disease",
    "fedlocal.data.hugging_face": "fedlocal.data.hf_columns",
    "fedlocal.data.hugging_face_folder": "fedlocal.data.loaders.huggingface",
    "fedlocal.data.hugging_face_pictures": "fedlocal.data.hf_images",
    "fedlocal.data.hugging_face_splits": "fedlocal.data.loaders.huggingface_splits",
    "fedlocal.data.idx_images": "fedlocal.data.loaders.vision.torchvision_sets",
    "fedlocal.data.image_folder": "fedlocal.data.loaders.vision.imagefolder",
    "fedlocal.data.leaf_json": "fedlocal.data.loaders.leaf",
    "fedlocal.data.least_squares": "fedlocal.data.loaders.quadratic",
    "fedlocal.data.local": "fedlocal.data.loaders.nodes.local_files",
    "fedlocal.data.next_character": "fedlocal.data.loaders.text.characters",
    "fedlocal.data.next_token": "fedlocal.data.loaders.text.tokens",
    "fedlocal.data.node_data": "fedlocal.data.loaders.nodes.local_files",
    "fedlocal.data.node_tables": "fedlocal.data.loaders.nodes.local_tables",
    "fedlocal.data.pictures": "fedlocal.data.loaders.vision.image_cache",
    "fedlocal.data.public_template": "fedlocal.data.tables.public_template",
    "fedlocal.data.public_text": "fedlocal.data.loaders.text.public_vocabulary",
    "fedlocal.data.scikit": "fedlocal.data.loaders.digits",
    "fedlocal.data.speeches": "fedlocal.data.loaders.text.characters",
    "fedlocal.data.split": "fedlocal.data.stratified_split",
    "fedlocal.data.svmlight": "fedlocal.data.loaders.libsvm",
    "fedlocal.data.tables.class_answers": "fedlocal.data.tables.class_predictions",
    "fedlocal.data.tables.files.damage": "fedlocal.data.tables.files.malformed_rows",
    "fedlocal.data.tables.files.naming": "fedlocal.data.tables.files.label_columns",
    "fedlocal.data.tables.other_rows": "fedlocal.data.tables.schema_check",
    "fedlocal.data.text_classes": "fedlocal.data.loaders.text.labels",
    "fedlocal.data.text_rows": "fedlocal.data.loaders.text.csv_rows",
    "fedlocal.data.ties": "fedlocal.data.split_constraints",
    "fedlocal.data.token_files": "fedlocal.data.loaders.text.token_files",
    "fedlocal.data.torchvision_images": "fedlocal.data.loaders.vision.torchvision_sets",
    "fedlocal.data.user_dataset": "fedlocal.data.loaders.custom",
    "fedlocal.data.word_csv": "fedlocal.data.loaders.text.text_csv",
    "fedlocal.data.word_vectors": "fedlocal.data.loaders.text.vocabulary",
    "fedlocal.data.wordnet_folders": "fedlocal.data.loaders.vision.imagenet",
    "fedlocal.data.words": "fedlocal.data.loaders.text.vocabulary",
    "fedlocal.deadline": "fedlocal.rounds.extensions.deadline",
    "fedlocal.deploy": "fedlocal.flower.deploy",
    "fedlocal.deploy.about": "fedlocal.flower.deploy.network_checks",
    "fedlocal.deploy.gate": "fedlocal.flower.deploy.proxy",
    "fedlocal.deploy.host": "fedlocal.flower.deploy.watchdog",
    "fedlocal.deploy.programs": "fedlocal.flower.deploy.superlink_and_supernode",
    "fedlocal.deploy.register": "fedlocal.flower.deploy.register_keys",
    "fedlocal.deploy.settings": "fedlocal.flower.deploy.machine_settings",
    "fedlocal.evaluate": "fedlocal.rounds.evaluations.scoring",
    "fedlocal.fingerprint": "fedlocal.runs.checkpoints.fingerprint",
    "fedlocal.flat": "fedlocal.vectors.trees",
    "fedlocal.flattened": "fedlocal.utils.flat_config",
    "fedlocal.flower.handlers": "fedlocal.flower.client.handlers",
    "fedlocal.flower.node_overrides": "fedlocal.flower.server.node_overrides",
    "fedlocal.flower.node_request": "fedlocal.flower.client.node_request",
    "fedlocal.flower.remote_population": "fedlocal.flower.server.remote_population",
    "fedlocal.flower.replies": "fedlocal.flower.server.round_requests",
    "fedlocal.flower.round_requests": "fedlocal.flower.server.round_requests",
    "fedlocal.flower.run_parts": "fedlocal.flower.run_comparison",
    "fedlocal.flower.server.roll_call": "fedlocal.flower.server.site_registry",
    "fedlocal.flower.user_app.optimiser": "fedlocal.flower.user_app.strategy_checks",
    "fedlocal.flower.worker": "fedlocal.flower.client.worker",
    "fedlocal.flower.worker_process": "fedlocal.flower.client.worker_process",
    "fedlocal.goal": "fedlocal.rounds.goal",
    "fedlocal.in_process": "fedlocal.rounds.population",
    "fedlocal.inner": "fedlocal.slots.inner",
    "fedlocal.job": "fedlocal.cli",
    "fedlocal.job.interrupt": "fedlocal.utils.interrupt",
    "fedlocal.job.origin": "fedlocal.jobs.provenance",
    "fedlocal.job.outcome": "fedlocal.jobs.run_files",
    "fedlocal.lars": "fedlocal.slots.inner.lars",
    "fedlocal.lazy": "fedlocal.utils.lazy_imports",
    "fedlocal.ledger": "fedlocal.rounds.ledger",
    "fedlocal.ledger_file": "fedlocal.rounds.ledger",
    "fedlocal.losses": "fedlocal.objective.losses",
    "fedlocal.main": "fedlocal.cli.main",
    "fedlocal.memory": "fedlocal.utils.memory",
    "fedlocal.mixing": "fedlocal.slots.mixing",
    "fedlocal.mixing.kinds": "fedlocal.slots.mixing.graph_kinds",
    "fedlocal.mixing.mean": "fedlocal.slots.mixing",
    "fedlocal.mixing.own": "fedlocal.slots.mixing.base",
    "fedlocal.node": "fedlocal.flower.node",
    "fedlocal.noise": "fedlocal.rounds.messages.formats",
    "fedlocal.objective.accumulation": "fedlocal.objective.steps.accumulation",
    "fedlocal.objective.accumulation_check": "fedlocal.objective.checks.accumulation_check",
    "fedlocal.objective.default_loss": "fedlocal.objective.checks.default_loss",
    "fedlocal.objective.differentiation": "fedlocal.objective.steps.differentiation",
    "fedlocal.objective.dry_run": "fedlocal.objective.checks.dry_run",
    "fedlocal.objective.evaluation_state": "fedlocal.objective.network.evaluation_state",
    "fedlocal.objective.gradient_check": "fedlocal.objective.checks.gradient_check",
    "fedlocal.objective.hub_kernels": "fedlocal.objective.network.hub_kernels",
    "fedlocal.objective.keyed_random": "fedlocal.objective.randomness.keyed_random",
    "fedlocal.objective.layer_keywords": "fedlocal.objective.checks.layer_keywords",
    "fedlocal.objective.metric_counts": "fedlocal.objective.scoring.metric_counts",
    "fedlocal.objective.model": "fedlocal.objective.network.model",
    "fedlocal.objective.model_traits": "fedlocal.objective.checks.model_traits",
    "fedlocal.objective.padding_check": "fedlocal.objective.checks.padding_check",
    "fedlocal.objective.private_gradients": "fedlocal.objective.steps.private_gradients",
    "fedlocal.objective.random_ops": "fedlocal.objective.randomness.random_ops",
    "fedlocal.objective.random_stream": "fedlocal.objective.randomness.random_stream",
    "fedlocal.objective.rowwise_check": "fedlocal.objective.checks.rowwise_check",
    "fedlocal.objective.seeded_random": "fedlocal.objective.randomness.seeded_random",
    "fedlocal.objective.target_checks": "fedlocal.objective.checks.target_checks",
    "fedlocal.objective.target_weights": "fedlocal.objective.steps.target_weights",
    "fedlocal.objective.trial_examples": "fedlocal.objective.checks.trial_examples",
    "fedlocal.objective.trimming": "fedlocal.objective.steps.trimming",
    "fedlocal.objective.trimming_check": "fedlocal.objective.checks.trimming_check",
    "fedlocal.objective.uncompiled": "fedlocal.objective.network.uncompiled",
    "fedlocal.outer": "fedlocal.slots.outer.base",
    "fedlocal.participation": "fedlocal.rounds.extensions.faults",
    "fedlocal.payload": "fedlocal.rounds.messages.payload",
    "fedlocal.period": "fedlocal.slots.period",
    "fedlocal.pieces": "fedlocal.slots",
    "fedlocal.pieces.link": "fedlocal.slots.compress.base",
    "fedlocal.pieces.piece": "fedlocal.slots.component",
    "fedlocal.pieces.schedule": "fedlocal.slots.period.base",
    "fedlocal.pieces.terms": "fedlocal.slots.guarantees",
    "fedlocal.precision": "fedlocal.objective.precision",
    "fedlocal.progress": "fedlocal.runs.callbacks.progress_bar",
    "fedlocal.rates": "fedlocal.slots.inner.lr_schedules",
    "fedlocal.recorded": "fedlocal.runtime.tracing",
    "fedlocal.recorded.bound": "fedlocal.runtime.tracing.fast_functions",
    "fedlocal.recorded.constants": "fedlocal.runtime.tracing.constant_folding",
    "fedlocal.recorded.graph": "fedlocal.runtime.tracing.trace",
    "fedlocal.recorded.joined": "fedlocal.runtime.tracing.concatenations",
    "fedlocal.recorded.program": "fedlocal.runtime.tracing.backends",
    "fedlocal.recorded.replayed": "fedlocal.runtime.tracing.cuda_graphs",
    "fedlocal.recorded.rewrite": "fedlocal.runtime.tracing.graph_passes",
    "fedlocal.replay": "fedlocal.runs.results.retimed",
    "fedlocal.report.axes": "fedlocal.report.figures.axes",
    "fedlocal.report.by_client": "fedlocal.report.analysis.by_client",
    "fedlocal.report.classifier": "fedlocal.report.analysis.classifier",
    "fedlocal.report.client_curves": "fedlocal.report.figures.client_curves",
    "fedlocal.report.client_table": "fedlocal.report.tabular.client_table",
    "fedlocal.report.comparable": "fedlocal.report.analysis.comparable",
    "fedlocal.report.comparison": "fedlocal.report.tabular.comparison",
    "fedlocal.report.comparison_keys": "fedlocal.report.analysis.comparison_keys",
    "fedlocal.report.contenders": "fedlocal.report.analysis.comparison_keys",
    "fedlocal.report.curves": "fedlocal.report.figures.curves",
    "fedlocal.report.finals": "fedlocal.report.analysis.final_metrics",
    "fedlocal.report.for_paper": "fedlocal.report.tabular.for_paper",
    "fedlocal.report.graphs": "fedlocal.report.figures.graphs",
    "fedlocal.report.groups": "fedlocal.report.selection.groups",
    "fedlocal.report.heat": "fedlocal.report.figures.heat_maps",
    "fedlocal.report.heat_maps": "fedlocal.report.figures.heat_maps",
    "fedlocal.report.holdings": "fedlocal.report.webpage.partition_summary",
    "fedlocal.report.hydra_records": "fedlocal.report.selection.hydra_records",
    "fedlocal.report.later_settings": "fedlocal.report.selection.later_settings",
    "fedlocal.report.lengths": "fedlocal.report.selection.lengths",
    "fedlocal.report.lines": "fedlocal.report.figures.lines",
    "fedlocal.report.page": "fedlocal.report.webpage.page",
    "fedlocal.report.page_charts": "fedlocal.report.webpage.page_charts",
    "fedlocal.report.page_curves": "fedlocal.report.webpage.page_curves",
    "fedlocal.report.page_tables": "fedlocal.report.webpage.page_tables",
    "fedlocal.report.panels": "fedlocal.report.figures.panels",
    "fedlocal.report.paper_table": "fedlocal.report.tabular.paper_table",
    "fedlocal.report.partition_summary": "fedlocal.report.webpage.partition_summary",
    "fedlocal.report.published": "fedlocal.report.tabular.published",
    "fedlocal.report.replayed": "fedlocal.report.analysis.retimed",
    "fedlocal.report.retimed": "fedlocal.report.analysis.retimed",
    "fedlocal.report.series": "fedlocal.report.analysis.series",
    "fedlocal.report.settings": "fedlocal.report.overrides",
    "fedlocal.report.table": "fedlocal.report.tabular.tables",
    "fedlocal.report.tables": "fedlocal.report.tabular.tables",
    "fedlocal.report.target": "fedlocal.report.analysis.target",
    "fedlocal.report.tracking": "fedlocal.tracking",
    "fedlocal.report.tuning": "fedlocal.report.analysis.tuning",
    "fedlocal.report.uncertainty": "fedlocal.report.analysis.uncertainty",
    "fedlocal.report.unfinished": "fedlocal.report.selection.unfinished",
    "fedlocal.report.units": "fedlocal.utils.units",
    "fedlocal.rng": "fedlocal.vectors.rng",
    "fedlocal.rounds.advance": "fedlocal.rounds.single_round",
    "fedlocal.rounds.attacks.alie": "fedlocal.rounds.attacks.updates",
    "fedlocal.rounds.attacks.backdoor": "fedlocal.rounds.attacks.examples",
    "fedlocal.rounds.attacks.gaussian": "fedlocal.rounds.attacks.updates",
    "fedlocal.rounds.attacks.ipm": "fedlocal.rounds.attacks.updates",
    "fedlocal.rounds.attacks.label_flip": "fedlocal.rounds.attacks.examples",
    "fedlocal.rounds.attacks.mimic": "fedlocal.rounds.attacks.updates",
    "fedlocal.rounds.attacks.min_max": "fedlocal.rounds.attacks.updates",
    "fedlocal.rounds.attacks.sign_flip": "fedlocal.rounds.attacks.updates",
    "fedlocal.rounds.barrier": "fedlocal.rounds.synchronous",
    "fedlocal.rounds.callbacks": "fedlocal.runs.callbacks",
    "fedlocal.rounds.callbacks.change_check": "fedlocal.runs.callbacks.progress_checks",
    "fedlocal.rounds.callbacks.duration": "fedlocal.runs.callbacks.progress_checks",
    "fedlocal.rounds.checkpoints": "fedlocal.runs.checkpoints",
    "fedlocal.rounds.checkpoints.changed_values": "fedlocal.runtime.changed_values",
    "fedlocal.rounds.client_state": "fedlocal.rounds.run_state",
    "fedlocal.rounds.diagnostics": "fedlocal.rounds.extensions.diagnostics",
    "fedlocal.rounds.evaluations.diagnostics": "fedlocal.rounds.extensions.diagnostics",
    "fedlocal.rounds.evaluations.in_parts": "fedlocal.rounds.evaluations.batched_metrics",
    "fedlocal.rounds.extensions.needs": "fedlocal.rounds.extensions.implicit",
    "fedlocal.rounds.flight": "fedlocal.rounds.in_flight",
    "fedlocal.rounds.late": "fedlocal.rounds.server",
    "fedlocal.rounds.options": "fedlocal.rounds.extensions",
    "fedlocal.rounds.options.goal": "fedlocal.rounds.goal",
    "fedlocal.rounds.privacy.learnt": "fedlocal.rounds.privacy.leakage",
    "fedlocal.rounds.privacy.refusals": "fedlocal.rounds.privacy.checks",
    "fedlocal.rounds.received_updates": "fedlocal.rounds.server",
    "fedlocal.rounds.reset_buffers": "fedlocal.rounds.optimizer_reset",
    "fedlocal.rounds.results": "fedlocal.runs.results",
    "fedlocal.rounds.retained": "fedlocal.rounds.memory_needs",
    "fedlocal.rounds.run_loop": "fedlocal.rounds.single_round",
    "fedlocal.rounds.traffic": "fedlocal.rounds.messages.formats",
    "fedlocal.runs.results.own_models": "fedlocal.runs.results.personalized_models",
    "fedlocal.runtime.flower_bundle": "fedlocal.flower.app_bundle",
    "fedlocal.runtime.flower_client": "fedlocal.flower.client_app",
    "fedlocal.runtime.flower_engine": "fedlocal.flower.engine",
    "fedlocal.runtime.flower_exchange": "fedlocal.flower.transport",
    "fedlocal.runtime.flower_inprocess": "fedlocal.flower.inprocess",
    "fedlocal.runtime.flower_nodes": "fedlocal.flower.server.remote_population",
    "fedlocal.runtime.flower_server": "fedlocal.flower.server_app",
    "fedlocal.runtime.flower_settings": "fedlocal.flower.runtime",
    "fedlocal.runtime.flower_strategy": "fedlocal.flower.fedlocal_strategy",
    "fedlocal.runtime.groups": "fedlocal.runtime.group_size",
    "fedlocal.runtime.parts": "fedlocal.runtime.round_parts",
    "fedlocal.runtime.runtime": "fedlocal.rounds.runtime_interface",
    "fedlocal.sampling": "fedlocal.slots.sampling",
    "fedlocal.server": "fedlocal.rounds.server",
    "fedlocal.simulate": "fedlocal",
    "fedlocal.simulation": "fedlocal.rounds.simulation",
    "fedlocal.slots.compress.contractive": "fedlocal.slots.compress.wrappers",
    "fedlocal.slots.compress.natural": "fedlocal.slots.compress.quantise",
    "fedlocal.slots.mixing.own_controls": "fedlocal.slots.mixing.per_client_controls",
    "fedlocal.slots.mixing.own_models": "fedlocal.slots.mixing.base",
    "fedlocal.slots.mixing.robust.blend": "fedlocal.slots.mixing.robust.pre_aggregation",
    "fedlocal.slots.sampling.uniform": "fedlocal.slots.sampling.base",
    "fedlocal.stacked": "fedlocal.runtime.stacked",
    "fedlocal.stacked.join": "fedlocal.cli.stacked_sweep",
    "fedlocal.stacked.turns": "fedlocal.runtime.stacked.scheduling",
    "fedlocal.strategy": "fedlocal.slots.strategy",
    "fedlocal.threads": "fedlocal.utils.threads",
    "fedlocal.tracking.csv": "fedlocal.runs.callbacks.metrics_file",
    "fedlocal.tracking.echo": "fedlocal.tracking.stdout",
    "fedlocal.tracking.guarded": "fedlocal.tracking.tracker_group",
    "fedlocal.tracking.identity": "fedlocal.tracking.tracker",
    "fedlocal.trees": "fedlocal.vectors.trees",
    "fedlocal.utils.formats.pickled_checkpoint": "fedlocal._compat.checkpoint_v1",
    "fedlocal.utils.former_names": "fedlocal._compat.renames",
    "fedlocal.utils.former_paths": "fedlocal._compat.import_hooks",
    "fedlocal.utils.later_members": "fedlocal._compat.member_clashes",
    "fedlocal.utils.own_packages": "fedlocal._compat.package_shadowing",
    "fedlocal.wire": "fedlocal.rounds.messages.packing",
    "partitions.apportion": "partitions._apportion",
    "partitions.grouping": "partitions._grouping",
    "partitions.repair": "partitions._repair",
    "partitions.validation": "partitions._validation",
}

# Names in modules, where they differ from those that the table of modules gives.
NAMES = {
    "fedlocal.api.definition.Method": "fedlocal.api.definition.Algorithm",
    "fedlocal.client.Begun": "fedlocal.rounds.client.RoundStart",
    "fedlocal.client.Inbox": "fedlocal.rounds.client.Broadcast",
    "fedlocal.client.Local": "fedlocal.rounds.client.LocalState",
    "fedlocal.client.Work": "fedlocal.rounds.client.PaddedWork",
    "fedlocal.clock.clock.together": "fedlocal.rounds.clock.combined_seconds",
    "fedlocal.clock.together": "fedlocal.rounds.clock.combined_seconds",
    "fedlocal.compress.Optional": "fedlocal.slots.compress.OptionalField",
    "fedlocal.compress.contractive.remembers": "fedlocal.slots.compress.has_error_feedback",
    "fedlocal.compress.remembers": "fedlocal.slots.compress.has_error_feedback",
    "fedlocal.course.Course": "fedlocal.rounds.progress.Progress",
    "fedlocal.course.run": "fedlocal.runs.slot_trainer.run_to_completion",
    "fedlocal.data.examples.placed": "fedlocal.data.examples.convert_like_training_data",
    "fedlocal.data.files.read_text": "fedlocal.utils.reading.read_text",
    "fedlocal.data.loaders.nodes.local_files.load_local": (
        "fedlocal.data.loaders.nodes.local_files.load_local_tensors"
    ),
    "fedlocal.data.loaders.nodes.local_files.read_local": (
        "fedlocal.data.loaders.nodes.local_files.read_local_dataset"
    ),
    "fedlocal.data.tables.files.frames._line": (
        "fedlocal.data.tables.files.frames._find_row_line_number"
    ),
    "fedlocal.data.tables.rows.Roles": "fedlocal.data.tables.rows.ColumnRoles",
    "fedlocal.data.tables.rows.Rows": "fedlocal.data.tables.rows.TableRows",
    "fedlocal.data.tables.unprepared.Draft": "fedlocal.data.tables.unprepared.PreparationDraft",
    "fedlocal.data.tables.unprepared.Unprepared": "fedlocal.data.tables.unprepared.RawTableDataset",
    "fedlocal.deadline.FixedTime": "fedlocal.slots.period.FixedTime",
    "fedlocal.flower.gpu_shares.placed": "fedlocal.flower.gpu_shares.assign_gpus",
    "fedlocal.flower.sites.STOP": "fedlocal.utils.run_layout.STOP",
    "fedlocal.inner.AdamState": "fedlocal.slots.inner.adamw.AdamState",
    "fedlocal.inner.Buffered": "fedlocal.slots.inner.base.Buffered",
    "fedlocal.inner.MomentumState": "fedlocal.slots.inner.sgd.MomentumState",
    "fedlocal.inner.check_momentum": "fedlocal.slots.inner.sgd.check_momentum",
    "fedlocal.inner.check_weight_decay": "fedlocal.slots.inner.base.check_weight_decay",
    "fedlocal.jobs.provenance.check_same": "fedlocal.jobs.provenance.check_same_run",
    "fedlocal.jobs.provenance.code_sha256": "fedlocal.jobs.provenance.compute_code_sha256",
    "fedlocal.jobs.provenance.given": "fedlocal.jobs.provenance.select_fixed_overrides",
    "fedlocal.jobs.provenance.is_bound": "fedlocal.jobs.provenance.is_fixed_on_resume",
    "fedlocal.jobs.provenance.origin_of": "fedlocal.jobs.provenance.create_origin",
    "fedlocal.jobs.provenance.other_code": "fedlocal.jobs.provenance.list_code_changes",
    "fedlocal.jobs.provenance.other_settings": "fedlocal.jobs.provenance.list_setting_changes",
    "fedlocal.jobs.provenance.same_part": "fedlocal.jobs.provenance.is_same_target",
    "fedlocal.jobs.provenance.select_bound_overrides": (
        "fedlocal.jobs.provenance.select_fixed_overrides"
    ),
    "fedlocal.mixing.gossip.Beliefs": "fedlocal.slots.mixing.gossip.PublicCopies",
    "fedlocal.mixing.gossip.OwnAndBelief": "fedlocal.slots.mixing.gossip.GossipClientState",
    "fedlocal.objective.Start": "fedlocal.objective.BuiltObjective",
    "fedlocal.objective.accuracy.Count": "fedlocal.objective.accuracy.AccuracyCounts",
    "fedlocal.objective.accuracy.Rule": "fedlocal.objective.accuracy.PredictionRule",
    "fedlocal.objective.check_test": "fedlocal.objective.construction.check_test_set",
    "fedlocal.objective.class_means.with_class_means": (
        "fedlocal.objective.class_means.add_class_means"
    ),
    "fedlocal.objective.class_means.without_class_means": (
        "fedlocal.objective.class_means.remove_class_means"
    ),
    "fedlocal.objective.clipped": "fedlocal.objective.clip_to_norm",
    "fedlocal.objective.construction.Start": "fedlocal.objective.construction.BuiltObjective",
    "fedlocal.objective.construction.check_test": "fedlocal.objective.construction.check_test_set",
    "fedlocal.objective.construction.objective_of": (
        "fedlocal.objective.construction.build_objective"
    ),
    "fedlocal.objective.context_argument.name_of": (
        "fedlocal.objective.context_argument.get_loss_name"
    ),
    "fedlocal.objective.context_argument.without_context": (
        "fedlocal.objective.context_argument.drop_context_argument"
    ),
    "fedlocal.objective.criteria.equal_shapes": "fedlocal.objective.criteria.suggest_shape_fix",
    "fedlocal.objective.loss_context.Known": "fedlocal.objective.loss_context.ClientContext",
    "fedlocal.objective.loss_context.Layer": "fedlocal.objective.loss_context.LayerCall",
    "fedlocal.objective.loss_context.layers_of": "fedlocal.objective.loss_context.record_layers",
    "fedlocal.objective.loss_context.loss_in_trials": (
        "fedlocal.objective.loss_context.bind_trial_context"
    ),
    "fedlocal.objective.loss_context.name_of": "fedlocal.objective.context_argument.get_loss_name",
    "fedlocal.objective.loss_context.num_classes": (
        "fedlocal.objective.loss_context.infer_num_classes"
    ),
    "fedlocal.objective.loss_context.takes_context": (
        "fedlocal.objective.context_argument.takes_context"
    ),
    "fedlocal.objective.loss_context.without_context": (
        "fedlocal.objective.context_argument.drop_context_argument"
    ),
    "fedlocal.objective.objective.products_in": (
        "fedlocal.objective.precision.use_product_precision"
    ),
    "fedlocal.objective.objective_of": "fedlocal.objective.construction.build_objective",
    "fedlocal.pieces.Legs": "fedlocal.slots.MessageCounts",
    "fedlocal.pieces.Optional": "fedlocal.slots.OptionalField",
    "fedlocal.pieces.Piece": "fedlocal.slots.Component",
    "fedlocal.pieces.mixing.Legs": "fedlocal.slots.MessageCounts",
    "fedlocal.pieces.schedule.Sampling": "fedlocal.slots.Sampling",
    "fedlocal.progress.Progress": "fedlocal.runs.callbacks.progress_bar.ProgressBar",
    "fedlocal.rates.ConstantRate": "fedlocal.slots.inner.ConstantRate",
    "fedlocal.rates.as_rate": "fedlocal.slots.inner.base.as_rate",
    "fedlocal.rates.check_lr": "fedlocal.slots.inner.base.check_lr",
    "fedlocal.report.analysis.comparison_keys.Contest": (
        "fedlocal.report.analysis.comparison_keys.ComparisonKeys"
    ),
    "fedlocal.report.runs.unfinished_notes": "fedlocal.report.runs.note_unfinished_runs",
    "fedlocal.rounds.client.broadcast_rows": "fedlocal.rounds.run_state.select_global_models",
    "fedlocal.rounds.client.init_client": "fedlocal.rounds.client_init.init_client",
    "fedlocal.rounds.extensions.attack.Dishonest": (
        "fedlocal.rounds.extensions.attack.ByzantineAttack"
    ),
    "fedlocal.rounds.extensions.availability.ComeAndGo": (
        "fedlocal.rounds.extensions.availability.AvailabilityFilter"
    ),
    "fedlocal.rounds.extensions.availability.availability_of": (
        "fedlocal.rounds.extensions.availability.get_availability"
    ),
    "fedlocal.rounds.extensions.base.Points": "fedlocal.rounds.extensions.base.RoundHooks",
    "fedlocal.rounds.extensions.deadline.StillBusy": (
        "fedlocal.rounds.extensions.deadline.BusyClientFilter"
    ),
    "fedlocal.rounds.extensions.deadline.WithinDeadline": (
        "fedlocal.rounds.extensions.deadline.DeadlineCutoff"
    ),
    "fedlocal.rounds.extensions.diagnostics.names_of": (
        "fedlocal.rounds.extensions.diagnostics.resolve_diagnostic_names"
    ),
    "fedlocal.rounds.extensions.guard.EndsDiverged": (
        "fedlocal.rounds.extensions.guard.StopOnDivergence"
    ),
    "fedlocal.rounds.extensions.guard.Guarded": "fedlocal.rounds.extensions.guard.GuardExtension",
    "fedlocal.rounds.extensions.guard.LeavesOut": "fedlocal.rounds.extensions.guard.SkipBadUpdates",
    "fedlocal.rounds.extensions.implicit.EnoughUpdates": (
        "fedlocal.rounds.extensions.implicit.MinimumUpdateCheck"
    ),
    "fedlocal.rounds.extensions.implicit.Epsilon": (
        "fedlocal.rounds.extensions.implicit.EpsilonColumn"
    ),
    "fedlocal.rounds.extensions.implicit.Observes": (
        "fedlocal.rounds.extensions.implicit.SamplerFeedback"
    ),
    "fedlocal.rounds.extensions.implicit.Polls": (
        "fedlocal.rounds.extensions.implicit.LossPollTraffic"
    ),
    "fedlocal.rounds.extensions.quorum.AtQuorum": "fedlocal.rounds.extensions.quorum.QuorumCutoff",
    "fedlocal.rounds.extensions.server_training.ServerTrains": (
        "fedlocal.rounds.extensions.server_training.ServerTraining"
    ),
    "fedlocal.rounds.extensions.stacks.SentStacks": (
        "fedlocal.rounds.extensions.stacks.AdapterStackTraffic"
    ),
    "fedlocal.rounds.flight.Flight": "fedlocal.rounds.in_flight.InFlight",
    "fedlocal.rounds.late.Late": "fedlocal.rounds.server.LateUpdates",
    "fedlocal.rounds.late.Pile": "fedlocal.rounds.server.ReceivedUpdates",
    "fedlocal.rounds.ledger.by_round": "fedlocal.rounds.ledger.build_round_columns",
    "fedlocal.rounds.population.Block": "fedlocal.rounds.client_table.Block",
    "fedlocal.rounds.population.MAX_BLOCKS": "fedlocal.rounds.client_table.MAX_BLOCKS",
    "fedlocal.rounds.privacy.accounting.Learnt": "fedlocal.rounds.privacy.accounting.PrivacyCost",
    "fedlocal.rounds.progress.Best": "fedlocal.rounds.progress.BestRound",
    "fedlocal.rounds.run_loop.Best": "fedlocal.rounds.progress.BestRound",
    "fedlocal.rounds.run_loop.Progress": "fedlocal.rounds.progress.Progress",
    "fedlocal.rounds.run_loop.initial_progress": "fedlocal.rounds.progress.initial_progress",
    "fedlocal.rounds.run_loop.run": "fedlocal.runs.slot_trainer.run_to_completion",
    "fedlocal.rounds.synchronous.Invitation": "fedlocal.rounds.synchronous.CohortSelection",
    "fedlocal.runs.results.retimed.clock_decided": (
        "fedlocal.runs.results.retimed.explain_clock_dependence"
    ),
    "fedlocal.runtime.Ahead": "fedlocal.rounds.runtime_interface.RunSize",
    "fedlocal.runtime.Plan": "fedlocal.rounds.runtime_interface.CohortWork",
    "fedlocal.runtime.Runner": "fedlocal.rounds.runtime_interface.Runner",
    "fedlocal.runtime.Runtime": "fedlocal.rounds.runtime_interface.Runtime",
    "fedlocal.runtime.flower_nodes.Remote": "fedlocal.flower.server.round_requests.RemoteClients",
    "fedlocal.runtime.runtime.Ahead": "fedlocal.rounds.runtime_interface.RunSize",
    "fedlocal.runtime.runtime.Plan": "fedlocal.rounds.runtime_interface.CohortWork",
    "fedlocal.runtime.runtime_of": "fedlocal.runtime.resolve_runtime",
    "fedlocal.runtime.tracing.trace.Traced": (
        "fedlocal.runtime.tracing.traced_function.TracedFunction"
    ),
    "fedlocal.slots.Legs": "fedlocal.slots.MessageCounts",
    "fedlocal.slots.Optional": "fedlocal.slots.OptionalField",
    "fedlocal.slots.Piece": "fedlocal.slots.Component",
    "fedlocal.slots.adapters.stacks.BesideMerged": (
        "fedlocal.slots.adapters.stacks.AdapterOnlyOptimizer"
    ),
    "fedlocal.slots.compress.Optional": "fedlocal.slots.compress.OptionalField",
    "fedlocal.slots.compress.bins.Binned": "fedlocal.slots.compress.bins.BinnedMessage",
    "fedlocal.slots.compress.casts.Format": "fedlocal.slots.compress.casts.FloatFormat",
    "fedlocal.slots.compress.quantise.Quantised": (
        "fedlocal.slots.compress.quantise.QuantizedMessage"
    ),
    "fedlocal.slots.compress.shifted.Stepped": "fedlocal.slots.compress.shifted.ShiftedMessage",
    "fedlocal.slots.compress.shifted.Tracked": "fedlocal.slots.compress.shifted.ReceiverState",
    "fedlocal.slots.compress.shifted.unbiased": (
        "fedlocal.slots.compress.shifted.unwrap_and_require_unbiased"
    ),
    "fedlocal.slots.compress.sparse.Values": "fedlocal.slots.compress.sparse.RandomKMessage",
    "fedlocal.slots.compress.steered.Order": "fedlocal.slots.compress.steered.UplinkControl",
    "fedlocal.slots.compress.wrappers.Around": "fedlocal.slots.compress.wrappers.CompressorWrapper",
    "fedlocal.slots.compress.wrappers.DecayedFeedback": (
        "fedlocal.slots.compress.feedback.DecayedFeedback"
    ),
    "fedlocal.slots.compress.wrappers.ErrorFeedback": (
        "fedlocal.slots.compress.feedback.ErrorFeedback"
    ),
    "fedlocal.slots.compress.wrappers.FeedbackState": (
        "fedlocal.slots.compress.feedback.FeedbackState"
    ),
    "fedlocal.slots.compress.wrappers.PerLayer": "fedlocal.slots.compress.per_layer.PerLayer",
    "fedlocal.slots.compress.wrappers.QuantisedTopK": (
        "fedlocal.slots.compress.quantized_topk.QuantisedTopK"
    ),
    "fedlocal.slots.compress.wrappers.SparseCodes": (
        "fedlocal.slots.compress.quantized_topk.SparseCodes"
    ),
    "fedlocal.slots.compress.wrappers.contraction": (
        "fedlocal.slots.compress.error_bounds.contraction"
    ),
    "fedlocal.slots.compress.wrappers.decayed_feedback": (
        "fedlocal.slots.compress.feedback.decayed_feedback"
    ),
    "fedlocal.slots.compress.wrappers.error_feedback": (
        "fedlocal.slots.compress.feedback.error_feedback"
    ),
    "fedlocal.slots.compress.wrappers.has_error_feedback": (
        "fedlocal.slots.compress.feedback.has_error_feedback"
    ),
    "fedlocal.slots.compress.wrappers.link": "fedlocal.slots.compress.link_options.link",
    "fedlocal.slots.correction.sharpness.unit": (
        "fedlocal.slots.correction.sharpness.normalize_vector"
    ),
    "fedlocal.slots.inner.adamw.Decayed": "fedlocal.slots.inner.adamw.DecayedParameters",
    "fedlocal.slots.inner.adamw.adam_move": "fedlocal.slots.inner.adamw.compute_adam_update",
    "fedlocal.slots.inner.adamw.decaying": "fedlocal.slots.inner.adamw.restrict_weight_decay",
    "fedlocal.slots.inner.around.Around": "fedlocal.slots.inner.around.OptimizerWrapper",
    "fedlocal.slots.inner.sgd.check_without": "fedlocal.slots.inner.sgd.reject_unsupported_options",
    "fedlocal.slots.mixing.cooperative.Auxiliary": (
        "fedlocal.slots.mixing.cooperative.AuxiliaryModels"
    ),
    "fedlocal.slots.mixing.gossip.OwnAndPublicCopy": (
        "fedlocal.slots.mixing.gossip.GossipClientState"
    ),
    "fedlocal.slots.mixing.graph.product": "fedlocal.slots.mixing.graph.apply_mixing_matrix",
    "fedlocal.slots.mixing.graph.pull": "fedlocal.slots.mixing.graph.compute_gossip_update",
    "fedlocal.slots.mixing.graph.spread": "fedlocal.slots.mixing.graph.compute_laplacian_norm",
    "fedlocal.slots.mixing.own_controls.Own": "fedlocal.slots.mixing.per_client_controls.PerClient",
    "fedlocal.slots.mixing.partial.OwnModel": "fedlocal.slots.mixing.partial.PartialClientState",
    "fedlocal.slots.mixing.partial.in_parts": "fedlocal.slots.mixing.partial.restrict_to_mask",
    "fedlocal.slots.mixing.robust.centered_clipping.Centre": (
        "fedlocal.slots.mixing.robust.centered_clipping.ClippingCenter"
    ),
    "fedlocal.slots.mixing.topology.linked": "fedlocal.slots.mixing.topology.build_links",
    "fedlocal.slots.period.adacomm.Block": "fedlocal.slots.period.adacomm.AdaCommState",
    "fedlocal.slots.period.around.Around": "fedlocal.slots.period.around.PeriodWrapper",
    "fedlocal.slots.sampling.oort.Known": "fedlocal.slots.sampling.oort.OortState",
    "fedlocal.tracking.CsvTracker": "fedlocal.runs.callbacks.MetricsFile",
    "fedlocal.tracking.Guarded": "fedlocal.tracking.TrackerGroup",
    "fedlocal.tracking.csv.CsvTracker": "fedlocal.runs.callbacks.MetricsFile",
    "fedlocal.tracking.guarded.Guarded": "fedlocal.tracking.TrackerGroup",
    "fedlocal.trees.each_row": "fedlocal.vectors.trees.map_rows",
    "fedlocal.utils.memory.use_one_heap": "fedlocal.utils.memory.keep_one_heap",
    "fedlocal.vectors.lengths.length": "fedlocal.vectors.lengths.l2_norm",
    "fedlocal.vectors.quotients.Quotients": "fedlocal.vectors.quotients.QuotientWeights",
    "fedlocal.vectors.rng.generator": "fedlocal.vectors.rng.create_generator",
    "fedlocal.vectors.trees.weighted_sums": "fedlocal.vectors.trees.compute_weighted_sums",
    "partitions._apportion.level_down": "partitions._apportion.split_evenly_with_caps",
    "partitions._grouping.deal": "partitions._grouping.assign_by_class_counts",
    "partitions._repair.repair": "partitions._repair.enforce_min_size",
    "partitions.apportion.dirichlet_shares": "partitions._apportion.draw_dirichlet_shares",
    "partitions.apportion.evenly": "partitions._apportion.split_evenly",
    "partitions.apportion.level_off": "partitions._apportion.split_evenly_with_caps",
    "partitions.apportion.proportionally": "partitions._apportion.split_proportionally",
    "partitions.grouping.shuffled_groups": "partitions._grouping.shuffle_within_groups",
    "partitions.repair.repaired": "partitions._repair.enforce_min_size",
    "partitions.statistics.distances": "partitions.statistics.compute_histogram_distances",
    "partitions.validation.checked": "partitions._validation.check_arguments",
    "strategies.ad_psgd.Neighbours": "strategies.ad_psgd.PairState",
    "strategies.afl.onto_simplex": "strategies.afl.project_onto_simplex",
    "strategies.apfl.OwnShare": "strategies.apfl.InterpolationState",
    "strategies.async_diloco.DelayedState": "strategies.async_diloco.DelayedNesterovState",
    "strategies.beer.Copies": "strategies.beer.PublicCopyState",
    "strategies.beer.Tracked": "strategies.beer.TrackingState",
    "strategies.cocod_sgd.OwnProgress": "strategies.cocod_sgd.LastLocalUpdate",
    "strategies.cocod_sgd.Progress": "strategies.cocod_sgd.LastLocalUpdate",
    "strategies.d2.Diffused": "strategies.d2.DiffusionState",
    "strategies.decoupled_diloco.Unmerged": "strategies.decoupled_diloco.StepsSinceMerge",
    "strategies.ditto.OwnModel": "strategies.ditto.DittoState",
    "strategies.easgd.OwnModel": "strategies.easgd.LocalModel",
    "strategies.fedala.LastAndWeights": "strategies.fedala.LearnedStartState",
    "strategies.feddyn.Lead": "strategies.feddyn.ServerState",
    "strategies.feddyn.Leading": "strategies.feddyn.CorrectedMean",
    "strategies.feddyn.Own": "strategies.feddyn.ClientState",
    "strategies.fedexp.LastAnchor": "strategies.fedexp.PreviousGlobalModel",
    "strategies.fedlesam.LastReceived": "strategies.fedlesam.LastReceivedModel",
    "strategies.fedsmoo.Disagreement": "strategies.fedsmoo.DualVariable",
    "strategies.halos.Servers": "strategies.halos.HierarchyState",
    "strategies.hierarchical_fedavg.Shares": "strategies.hierarchical_fedavg.RegionsState",
    "strategies.ifca.Choices": "strategies.ifca.ClusterChoices",
    "strategies.marina.Points": "strategies.marina.MarinaState",
    "strategies.mime.Frozen": "strategies.mime.ServerStatistics",
    "strategies.mime.FrozenMomentumReducedVariance": (
        "strategies.mime.VarianceReducedFrozenMomentum"
    ),
    "strategies.overlap_local_sgd.OwnAndBelief": "strategies.overlap_local_sgd.ModelAndPublicCopy",
    "strategies.overlap_local_sgd.OwnAndPublicCopy": (
        "strategies.overlap_local_sgd.ModelAndPublicCopy"
    ),
    "strategies.relay_sgd.Relayed": "strategies.relay_sgd.RelayState",
    "strategies.scaffold.Mean": "strategies.scaffold.ServerState",
    "strategies.scaffold.Own": "strategies.scaffold.ClientState",
    "strategies.scaffold.Renewed": "strategies.scaffold.FullGradientState",
    "strategies.sgp.Pushed": "strategies.sgp.PushSumState",
    "strategies.slowmo_sgp.Counted": "strategies.slowmo_sgp.RestartedMomentumState",
    "strategies.slowmo_sgp.InPeriod": "strategies.slowmo_sgp.AveragedPushSumState",
}

# Members of present classes; a present name with dots is a function of the object. Those of a
# NamedTuple are arguments of it as well, and the fields of a dataclass are renamed in pickles.
MEMBERS = {
    "fedlocal.data.tables.overview.Overview": {"lines": "format_table"},
    "fedlocal.data.tables.preparation.Preparation": {
        "adopted": "adapt_sheet",
        "encoded": "encode_rows",
        "sheet_of": "wrap_frame",
        "texts": "text_columns",
    },
    "fedlocal.data.tables.rows.TableRows": {
        "lost": "dropped_rows",
        "names": "client_names",
        "owners": "client_ids",
    },
    "fedlocal.data.tables.unprepared.PreparationDraft": {
        "known": "preparation",
        "public": "is_public",
    },
    "fedlocal.rounds.simulation.Simulation": {
        "alone_on": "derive_single_client_run",
        "cohort": "runner",
        "dishonest": "byzantine",
        "fresh_client": "init_client_state",
        "having": "with_extension",
        "own": "initial_parts",
        "pads": "can_pad",
        "smallest_half": "min_paired_batch_size",
        "starts": "compute_start_models",
        "step_sizes": "compute_learning_rates",
    },
    "fedlocal.vectors.quotients.QuotientWeights": {"of": "from_divisors"},
    "fedlocal.rounds.ledger.RoundRecord": {"lasts": "duration_bounds"},
    "fedlocal.objective.objective.Objective": {"alone": "sequential_reason"},
    "fedlocal.rounds.run_state.ClientState": {"own": "personal"},
    "fedlocal.rounds.run_state.PersonalState": {"personal": "params"},
    "fedlocal.rounds.goal.Goal": {"asked": "is_set"},
    "fedlocal.slots.compress.casts.FloatFormat": {
        "last": "max_index",
        "lowest": "min_exponent",
        "mantissa": "mantissa_bits",
        "top": "max_value",
    },
    "fedlocal.slots.correction.base.Correction": {
        "surveyed": "combine_gradients",
        "surveys": "needs_gradient_exchange",
    },
    "fedlocal.slots.mixing.base.MessageCounts": {
        "words_down": "flags_down",
        "words_up": "flags_up",
    },
    "fedlocal.slots.mixing.base.Mixing": {"legs": "message_counts", "told": "transmitted_model"},
    "fedlocal.slots.strategy.Strategy": {"pieces": "components"},
    "partitions.partition.Partition": {
        "credit": "partitions.statistics.credit",
        "digest": "partitions.storage.digest",
        "save": "partitions.storage.save_npz",
    },
    "strategies.feddyn.ServerState": {"lead": "scaled_h"},
    "strategies.overlap_local_sgd.AnchorState": {"beliefs": "public_copies"},
    "strategies.overlap_local_sgd.ModelAndPublicCopy": {"belief": "public_copy"},
}

# Arguments of methods of present classes.
ARGUMENTS = {
    "fedlocal.data.clients.Clients.of": {"pairs": "clients"},
}

# Members that base classes had when they got their present names. Users may have given the names of
# all others to fields and helpers before, see `fedlocal._compat.member_clashes`.
FIRST_MEMBERS = {
    "fedlocal.rounds.clock.clock.Law": "steps totals",
    "fedlocal.slots.component.Component": "batched_fields requires breaks bind",
    "fedlocal.slots.compress.base.Compressor": (
        "lossless init observe noise_size variance encode decode decode_rows layout"
    ),
    "fedlocal.slots.correction.base.Correction": (
        "reads_all_data needs_gradient_exchange init control begin correct end combine_gradients"
        " combine"
    ),
    "fedlocal.slots.inner.base.InnerOptimiser": (
        "averages init control begin rates step effective output report combine"
    ),
    "fedlocal.slots.inner.base.Rate": "at",
    "fedlocal.slots.mixing.base.Mixing": (
        "polls weigh describe links message_counts anchor init memory begin consensus"
        " transmitted_model end exchanged_rows mix"
    ),
    "fedlocal.slots.mixing.graph_kinds.Graph": "matrix rounds cycle links",
    "fedlocal.slots.mixing.graph_kinds.Linked": "",
    "fedlocal.slots.outer.base.OuterOptimiser": "init step",
    "fedlocal.slots.period.base.Period": (
        "reads_clock seconds_limit column init steps steps_in observe"
    ),
    "fedlocal.slots.sampling.base.Sampling": "cohort",
}

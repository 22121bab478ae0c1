# Train the model of text_classifier.py with Transformers' Trainer, which builds its own loader.
# Needs the extras language and flwr-datasets.
#
#   python examples/toy_data.py reviews
#   fedlocal strategy=examples.trainer_method.WithTrainer \
#       dataset=examples.text_classifier.load \
#       +dataset.path=data/toy/reviews/reviews.csv +dataset.name=data/toy/reviews/model \
#       model=examples.text_classifier.build +model.name=data/toy/reviews/model \
#       model.forward=examples.text_classifier.classify \
#       K=2 partition.alpha=1 batch_size=16 lr=0.003 rounds=3

import random
import tempfile

from transformers import PrinterCallback, Trainer, TrainingArguments

import fedlocal


class WithTrainer(fedlocal.Method):
    def train(self, client, message):
        client.model.load_state_dict(message)
        loader = client.loader()
        arguments = TrainingArguments(
            output_dir=tempfile.gettempdir(),
            max_steps=len(client.batches()),
            per_device_train_batch_size=loader.batch_size,
            learning_rate=client.lr,
            lr_scheduler_type="constant",
            # With its default seed, Trainer would take the same batches in every round.
            seed=random.randrange(2**31),
            use_cpu=client.device.type == "cpu",
            remove_unused_columns=False,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
        )
        trainer = Trainer(client.model, arguments, loader.collate_fn, client.dataset)
        trainer.remove_callback(PrinterCallback)
        result = trainer.train()
        client.count_steps(result.global_step)
        client.log(loss=result.training_loss)
        return client.model.state_dict()

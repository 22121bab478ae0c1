# Fine-tunes the model on each client before the client is evaluated, as in strategy=fine_tuned.
_target_: strategies.fine_tuned
tuning_steps: 10   # number of fine-tuning steps
own_lr: null       # learning rate of the fine-tuning steps; null uses the strategy's

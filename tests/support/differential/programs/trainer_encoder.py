"""Saves only the encoder of its model, as FlagEmbedding does, so the Trainer cannot load its checkpoints."""

import torch
from regression import Work, make_arguments, write_weights
from transformers import BertConfig, BertModel, Trainer


class Embedder(torch.nn.Module):
    def __init__(self):
        super().__init__()
        sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 32}
        self.encoder = BertModel(BertConfig(num_hidden_layers=1, num_attention_heads=2, **sizes))

    def forward(self, query, passage, labels=None):
        q, p = (self.encoder(ids).last_hidden_state.mean(1) for ids in (query, passage))
        return {"loss": torch.nn.functional.cross_entropy(q @ p.T, torch.arange(len(q)))}


class EmbedderTrainer(Trainer):
    def _save(self, output_dir=None, state_dict=None):
        self.model.encoder.save_pretrained(output_dir or self.args.output_dir)


torch.manual_seed(0)
rows = [{"query": torch.tensor([n]), "passage": torch.tensor([32 + n]), "labels": 0} for n in range(32)]
trainer = EmbedderTrainer(
    Embedder(), make_arguments(max_steps=40, save_steps=15), train_dataset=rows, callbacks=[Work()]
)
trainer.train()
write_weights(trainer.model)

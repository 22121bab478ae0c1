_target_: fedlocal.models.dropout_cnn
_partial_: true
# Whose activations, dropout and initialization: bucketing (Karimireddy et al.), pfl (pfl-research)
# or reddi (Reddi et al.).
variant: bucketing

# fedlocal.data.extract_features writes such a file with features of images.
_target_: fedlocal.data.npz
path: ???         # .npz file, or folder with x_train.npy, y_train.npy, ...
num_classes: null # null: the largest label plus 1
task: null        # classification or regression; null: integer types are classes
reading: 3        # 1, 2: as earlier versions read files, which their runs keep

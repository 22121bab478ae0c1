_target_: fedlocal.data.imagefolder
path: ???
size: 32
test_fraction: 0.2 # unused if path/train and path/test exist
seed: 0 # seed of the train/test split
background: null # [red,green,blue], 0 to 255, behind transparent pixels; null refuses such images
clients: null # true: CLIENT/CLASS/picture, chooses partition=natural; null: false, and says if it may be either
reading: 3 # 1, 2: as earlier versions read files, which their runs keep

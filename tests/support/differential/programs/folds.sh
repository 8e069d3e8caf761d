# Runs the folds that have no score yet.
set -e
for fold in 0 1 2; do
  [ -e "out/fold$fold/score.txt" ] || python "$(dirname "$0")/fold.py" "$fold"
done
cat out/fold*/score.txt > out/scores.txt

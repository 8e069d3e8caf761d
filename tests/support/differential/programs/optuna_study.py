"""Tunes a scikit-learn model in a study that is stored in SQLite, and saves the model of each trial."""

import joblib
import optuna
from sklearn.datasets import load_iris
from sklearn.tree import DecisionTreeClassifier
from workload import work

x, y = load_iris(return_X_y=True)


def objective(trial):
    depth = len(list_finished()) + 1
    model = DecisionTreeClassifier(max_depth=trial.suggest_int("depth", depth, depth), random_state=0).fit(x, y)
    work(depth, seconds=3)
    joblib.dump(model, f"out/model_{depth}.joblib")
    return model.score(x, y)


def list_finished():
    return study.get_trials(states=[optuna.trial.TrialState.COMPLETE])


study = optuna.create_study(storage="sqlite:///out/study.db", study_name="tree", load_if_exists=True)
study.optimize(objective, n_trials=6 - len(list_finished()))
with open("out/scores.txt", "w") as file:
    print([(trial.params, trial.value) for trial in list_finished()], file=file)

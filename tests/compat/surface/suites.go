package surface

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

// Suite records the command and the monitor on one database of package stored. Each needs a fresh copy.
type Suite struct {
	Database                 string // the name of its dump
	CommandFile, MonitorFile string
	Command                  func(ctx context.Context, program, uri string, db *mongo.Database) ([]string, error)
	Monitor                  func(ctx context.Context, db *mongo.Database) ([]string, error)
}

// Suites lists all suites. A release has the files of those that existed when it was frozen.
var Suites = []Suite{
	{"incident", "command.txt", "monitor.txt", Command, Monitor},
	{"controls", "controls-command.txt", "controls-monitor.txt", commandWith(controlsCommandLines), controlsMonitor},
	{"flow", "flow-command.txt", "flow-monitor.txt", commandWith(flowCommandLines), flowMonitor},
	{"features", "features-command.txt", "features-monitor.txt", commandWith(FeatureCommandLines), featuresMonitor},
	{"sagas", "sagas-command.txt", "sagas-monitor.txt", commandWith(SagaCommandLines), sagasMonitor},
	{"recovery", "recovery-command.txt", "recovery-monitor.txt", recoveryCommand, recoveryMonitor},
}

package dray

import (
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	apiv1 "dray/api/v1"
)

// Error is a failed call, with the scheduler's details if it sent any.
type Error struct {
	Code      codes.Code
	Name      string // such as "InvalidCompose"; empty if no scheduler responded
	Message   string
	Hint      string
	Retryable bool
	Context   map[string]string // such as "file" and "line"
}

func (e *Error) Error() string {
	if e.Hint == "" {
		return e.Message
	}
	return e.Message + " (" + e.Hint + ")"
}

// GRPCStatus makes status.Code work on an Error.
func (e *Error) GRPCStatus() *status.Status { return status.New(e.Code, e.Message) }

// decodeError converts a gRPC status to an *Error; nil and io.EOF stay as they are.
func decodeError(err error, trailer metadata.MD) error {
	failure, isStatus := status.FromError(err)
	if err == nil || !isStatus {
		return err
	}
	code := failure.Code()
	result := &Error{
		Code:      code,
		Message:   failure.Message(),
		Retryable: code == codes.Unavailable || code == codes.DeadlineExceeded,
		Context:   map[string]string{},
	}
	var detail apiv1.ErrorDetail
	if values := trailer.Get("dray-error-bin"); len(values) > 0 && proto.Unmarshal([]byte(values[0]), &detail) == nil {
		result.Name, result.Hint, result.Retryable = detail.Name, detail.Hint, detail.Retryable
		for _, pair := range detail.Context {
			result.Context[pair.Key] = pair.Value
		}
	}
	return result
}

// shouldRetry includes writes of unknown outcome, which their request id makes safe to retry.
func shouldRetry(err error) bool {
	failure, ok := errors.AsType[*Error](err)
	return ok && (failure.Retryable || failure.Code == codes.DataLoss)
}
